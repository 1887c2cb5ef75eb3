"""Views of the items of a task's stream."""

from base64 import b64encode
from collections.abc import Iterator
from typing import Any, NamedTuple

from tq.json_views.tasks import PROGRESS
from tq.json_views.values import ANY, INTEGER, STATUS, one_of
from tq.json_views.view import Field, View, array, nullable, or_null
from tq.messages import StreamPage
from tq.model.payloads import DISPLAY_BYTES_MAX, readable_result

DECODED_BYTES_MAX = 4 * DISPLAY_BYTES_MAX
"""The largest value that is decoded, apart from strings, since decoding runs on the broker's event loop."""
VALUE, BINARY, RESTARTED = "value", "binary", "restarted"
_STR_32 = b"\xdb"


class StreamItem(NamedTuple):
    """One item of a task's stream.

    number: counts from 1, so that it is the `after` with which to resume.
    """

    number: int
    type: str
    data: Any


class StreamItems(NamedTuple):
    """A page of a task's stream. `next_after` is None once the task has ended and no item follows."""

    items: list[StreamItem]
    total: int
    state: int
    next_after: int | None
    progress: tuple[int, str] | None


def value_item(number: int, value: bytes) -> StreamItem:
    bytes_max = len(value) if value.startswith(_STR_32) else DECODED_BYTES_MAX
    readable = readable_result(value, is_call=True, bytes_max=bytes_max)
    if readable is not None and readable.format == "msgpack":
        return StreamItem(number, VALUE, readable.value)
    reason = readable.value if readable is not None and readable.format in ("encrypted", "offloaded") else {}
    return StreamItem(number, BINARY, {**reason, "base64": b64encode(value).decode()})


def restart_item(number: int, attempt: int) -> StreamItem:
    return StreamItem(number, RESTARTED, {"attempt": attempt})


def items_of(page: StreamPage, after: int) -> Iterator[StreamItem]:
    """Decode, one at a time, the items of the page that was read with `after`."""
    if page.restarted_attempt:
        after += 1
        yield restart_item(after, page.restarted_attempt)
    for number, value in enumerate(page.values, after + 1):
        yield value_item(number, value)


def first_items(page: StreamPage, after: int) -> StreamItems:
    """Decode the items of a stream's page for display, until they reach DISPLAY_BYTES_MAX."""
    count, size = 0, 0
    while count < len(page.values) and size < DISPLAY_BYTES_MAX:
        count, size = count + 1, size + len(page.values[count])
    page = page._replace(values=page.values[:count])
    next_after = None if page.is_last(after) else after + page.item_count
    return StreamItems(list(items_of(page, after)), page.total, page.state, next_after, page.progress)


STREAM_ITEM = View[StreamItem](
    "StreamItem",
    Field("id", INTEGER, "number"),
    Field("type", one_of((VALUE, BINARY, RESTARTED))),
    Field("data", ANY),
    description="The `data` of a `value` is the value. A value that is encrypted, offloaded or too large"
    " to decode is `binary`, with its msgpack in `data.base64`. After `restarted`, the attempt `data.attempt`"
    " emits its values from the beginning.",
)
STREAM_ITEMS = View[StreamItems](
    "StreamItems",
    Field("items", array(STREAM_ITEM)),
    Field("total", INTEGER),
    Field("status", STATUS, "state"),
    Field("next_after", nullable(INTEGER)),
    Field("progress", or_null(PROGRESS)),
    description="`total` counts the items so far. `next_after` is null once the task has ended and no item"
    " follows.",
)
