"""Statistics events are large and soon outdated, so they are not retained."""

import gc
import weakref

from tests.integration.broker.engine.events import CallCounter, name
from tq.broker.events import EventBus


class Document(dict[str, object]):
    """A dict that supports weak references."""


def publish_stats(event_bus: EventBus) -> weakref.ref[Document]:
    fields = Document(pending_count=1)
    event_bus.publish(0, "stats", [fields])
    return weakref.ref(fields)


def test_consumed_statistics_are_freed() -> None:
    event_bus = EventBus(10)
    listener = event_bus.subscribe(on_ready=CallCounter())
    fields = publish_stats(event_bus)

    assert [event.fields for event in listener.take(10)] == [{"pending_count": 1}]
    gc.collect()
    assert fields() is None


def test_slow_subscriber_gets_only_the_latest_statistics() -> None:
    event_bus = EventBus(10)
    listener = event_bus.subscribe(on_ready=CallCounter())
    old = [publish_stats(event_bus) for _ in range(3)]
    event_bus.publish(0, "task_update", [{"task_id": name(1)}])
    publish_stats(event_bus)

    gc.collect()
    assert [fields() for fields in old] == [None] * 3
    assert [(event.seq, event.type) for event in listener.take(10)] == [(4, "task_update"), (5, "stats")]


def test_resume_skips_old_statistics_without_a_gap() -> None:
    event_bus = EventBus(10)
    event_bus.subscribe(on_ready=CallCounter())
    for number in (1, 2, 3):
        event_bus.publish(0, "task_update", [{"task_id": name(number)}])
        publish_stats(event_bus)

    again = event_bus.subscribe(on_ready=CallCounter(), since=1)

    assert not again.missed
    assert [(event.seq, event.type) for event in again.take(10)] == [(3, "task_update"), (5, "task_update")]
