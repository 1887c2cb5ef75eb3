"""Statistics in the feed: large, and worth nothing a second later, so nobody keeps them."""

from __future__ import annotations

import gc
import weakref

from tests.integration.broker.engine.test_events import Bell, name
from tq.broker.events import Feed


class Document(dict[str, object]):
    """Fields whose end can be seen."""


def say_stats(feed: Feed) -> weakref.ref[Document]:
    fields = Document(pending_count=1)
    feed.publish(0, "stats", [fields])
    return weakref.ref(fields)


def test_numbers_that_everybody_has_taken_are_not_kept() -> None:
    feed = Feed(10)
    listener = feed.subscribe(on_ready=Bell())
    fields = say_stats(feed)

    assert [event.fields for event in listener.take(10)] == [{"pending_count": 1}]
    gc.collect()
    assert fields() is None


def test_of_the_numbers_that_a_slow_listener_has_not_taken_only_the_latest_wait() -> None:
    feed = Feed(10)
    listener = feed.subscribe(on_ready=Bell())
    old = [say_stats(feed) for _ in range(3)]
    feed.publish(0, "task_update", [{"task_id": name(1)}])
    say_stats(feed)

    gc.collect()
    assert [fields() for fields in old] == [None] * 3
    assert [(event.seq, event.type) for event in listener.take(10)] == [(4, "task_update"), (5, "stats")]


def test_who_comes_back_gets_everything_but_old_numbers_and_no_gap_for_them() -> None:
    feed = Feed(10)
    feed.subscribe(on_ready=Bell())
    for number in (1, 2, 3):
        feed.publish(0, "task_update", [{"task_id": name(number)}])
        say_stats(feed)

    again = feed.subscribe(on_ready=Bell(), since=1)

    assert not again.missed
    assert [(event.seq, event.type) for event in again.take(10)] == [(3, "task_update"), (5, "task_update")]
