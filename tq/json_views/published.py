"""Views of the values that a task has published."""

import json
from typing import NamedTuple

from tq.json_views.tasks import DECODED_VALUE
from tq.json_views.values import BYTES_OR_NULL, STATUS, TEXT
from tq.json_views.view import Field, View, array, or_null
from tq.messages import PublishedValues
from tq.model.payloads import DISPLAY_BYTES_MAX, Readable, readable_result

EXCERPT_CHARS_MAX = 200
_STRING_HEADER_BYTES = {0xD9: 2, 0xDA: 3, 0xDB: 5}
"""The header size of a long msgpack string, by its first byte."""


class ShownValue(NamedTuple):
    name: str
    state: int
    value: bytes | None = None
    decoded: Readable | None = None

    @property
    def excerpt(self) -> str:
        value = self.value or b"\xc0"
        if self.decoded is not None:
            is_secret = self.decoded.format == "encrypted"
            text = "(encrypted)" if is_secret else json.dumps(self.decoded.value, ensure_ascii=False)
        elif start := _STRING_HEADER_BYTES.get(value[0]):
            text = json.dumps(
                value[start : start + 4 * EXCERPT_CHARS_MAX].decode(errors="replace"), ensure_ascii=False
            )
        else:
            text = f"({len(value):,} bytes)"
        return text if len(text) <= EXCERPT_CHARS_MAX else f"{text[: EXCERPT_CHARS_MAX - 3]}..."


def shown_values(reply: PublishedValues) -> list[ShownValue]:
    """Decode a task's published values for display, smallest first.

    It stops at DISPLAY_BYTES_MAX in all, because this runs on the event loop.
    """
    left_bytes = DISPLAY_BYTES_MAX
    shown = []
    for name, value in sorted(reply.values, key=lambda each: len(each.value)):
        decoded = readable_result(value, is_call=True, bytes_max=left_bytes)
        shown.append(ShownValue(name, reply.state, value, decoded))
        left_bytes -= len(value)
    return sorted(shown, key=lambda each: each.name)


def shown_value(name: str, reply: PublishedValues) -> ShownValue:
    """Prepare one published value for display. The reply may have no value for the name."""
    return shown_values(reply)[0] if reply.values else ShownValue(name, reply.state)


LISTED_VALUE = View[ShownValue](
    "ListedValue",
    Field("name", TEXT),
    Field("value_base64", BYTES_OR_NULL, "value"),
    Field("value_decoded", or_null(DECODED_VALUE), "decoded"),
    Field("excerpt", TEXT),
    description="`excerpt` is up to 200 characters for display.",
)
PUBLISHED_VALUES = View[PublishedValues](
    "PublishedValues",
    Field("status", STATUS, "state"),
    Field("values", array(LISTED_VALUE), shown_values),
    description="`status` is the task's, and `values` are sorted. The smallest are decoded, up to 64 KiB.",
)
PUBLISHED_VALUE = View[ShownValue](
    "PublishedValue",
    Field("name", TEXT),
    Field("status", STATUS, "state"),
    Field("value_base64", BYTES_OR_NULL, "value"),
    Field("value_decoded", or_null(DECODED_VALUE), "decoded"),
    description="`status` is the task's. `value_base64` is null if the task has not published the name.",
)
