"""Subscribers that exclude task events, like the dashboard, cost nothing per task."""

from __future__ import annotations

from tests.integration.broker.engine.test_events import CallCounter, name
from tq.broker.events import EventBus


def publish_one(feed: EventBus, kind: str, **fields: object) -> None:
    feed.publish(0, kind, [fields])  # type: ignore[arg-type]


def test_no_task_events_are_built_for_such_subscribers() -> None:
    feed, bell = EventBus(10), CallCounter()
    listener = feed.subscribe(on_ready=bell, leaves_tasks_out=True)

    assert not feed.is_wanted(0)
    assert feed.is_followed and feed.has_listeners
    publish_one(feed, "stats", pending_count=1)
    publish_one(feed, "worker_update", worker_id="w")

    assert [event.type for event in listener.take(10)] == ["stats", "worker_update"]
    assert bell.rings == 1


def test_they_get_no_task_events_beside_a_full_subscriber() -> None:
    feed = EventBus(10)
    listener = feed.subscribe(on_ready=CallCounter(), leaves_tasks_out=True)
    everything = feed.subscribe(on_ready=CallCounter())

    publish_one(feed, "task_update", task_id=name(1))
    publish_one(feed, "worker_update")

    assert [event.type for event in listener.take(10)] == ["worker_update"]
    assert len(everything.take(10)) == 2
    late = feed.subscribe(on_ready=CallCounter(), leaves_tasks_out=True, since=0)
    assert [event.type for event in late.take(10)] == ["worker_update"]


def test_their_events_are_a_gap_for_a_later_resume() -> None:
    feed = EventBus(10)
    feed.subscribe(on_ready=CallCounter(), leaves_tasks_out=True)
    before = feed.last_seq
    publish_one(feed, "stats")

    later = feed.subscribe(on_ready=CallCounter(), since=before)

    assert later.missed and later.take(10) == []


def test_closed_subscription_receives_nothing() -> None:
    feed = EventBus(10)
    listener = feed.subscribe(on_ready=CallCounter(), leaves_tasks_out=True)
    listener.close()

    publish_one(feed, "stats")

    assert listener.take(10) == [] and not feed.has_listeners


def test_new_subscription_inherits_unread_events() -> None:
    feed = EventBus(10)
    before = feed.subscribe(on_ready=CallCounter())
    publish_one(feed, "task_update", task_id=name(1))
    after = feed.subscribe(on_ready=CallCounter(), leaves_tasks_out=True)
    after.take_over(before)
    before.close()
    publish_one(feed, "stats")

    assert [event.type for event in after.take(10)] == ["task_update", "stats"]
