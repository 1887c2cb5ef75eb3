"""Messages of the event stream are written once for all who listen, and few of them are kept."""

import json

from tq.broker.api.rest.routes.events import EventEncoder
from tq.broker.events import BrokerEvent


def event(seq: int, **fields: object) -> BrokerEvent:
    return BrokerEvent(seq, 1_000, "stats", {"pending_count": seq, **fields})


def test_an_event_is_written_once_however_many_listen() -> None:
    texts = EventEncoder()
    first, second = event(1), event(2)

    # As two listeners take them who each take both.
    encoded = [[texts.encode(first), texts.encode(second)] for _ in range(2)]

    assert encoded[0][0] is encoded[1][0]
    assert encoded[0][1] is encoded[1][1]
    assert json.loads(encoded[0][1]) == {
        "type": "stats",
        "seq": 2,
        "at": "1970-01-01T00:00:01.000Z",
        "pending_count": 2,
    }


def test_messages_are_kept_up_to_a_bound_the_oldest_go_first() -> None:
    one = len(EventEncoder().encode(event(1)))
    texts = EventEncoder(chars_max=2 * one)
    encoded = [texts.encode(event(seq)) for seq in (1, 2, 3)]

    assert texts.encode(event(3)) is encoded[2]
    assert texts.encode(event(2)) is encoded[1]
    again = texts.encode(event(1))
    assert again == encoded[0]
    assert again is not encoded[0]


def test_a_message_above_the_bound_is_sent_and_not_kept() -> None:
    texts = EventEncoder(chars_max=10)

    assert json.loads(texts.encode(event(1, queues=["ü" * 50])))["queues"] == ["ü" * 50]
    assert texts.encode(event(1)) is not texts.encode(event(1))
