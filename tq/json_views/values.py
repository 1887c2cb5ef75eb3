"""The JSON types of single values."""

from base64 import b64encode
from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Literal, TypeAlias, get_args

from tq.json_views.view import Converter, JsonType, nullable, or_null
from tq.model import ids
from tq.model.task import STATUS_OF_STATE, Cause

MINUTE_CACHE_SIZE = 2_048
"""How many formatted minutes are cached.

Formatting the date is the slow part, and the timestamps in one reply are usually close together.
"""
_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001  UTC; a naive datetime formats faster
StatusName: TypeAlias = Literal[
    "pending",
    "in_progress",
    "completed",
    "failed",
    "dead_letter",
    "scheduled",
    "blocked",
    "cancelled",
    "expired",
]
"""The names of the statuses, in the order of the released schema, as generated clients may number them."""


def iso_timestamp(ms: int) -> str | None:
    """Format epoch milliseconds as ISO 8601. Returns None for 0 and for years after 9999."""
    if not ms:
        return None
    minutes, rest = divmod(ms, 60_000)
    try:
        return f"{_minute(minutes)}:{rest // 1000:02}.{rest % 1000:03}Z"
    except OverflowError:
        return None


def cause_name(cause: int) -> str:
    """Return the lower-case name of a cause, or its number if it is unknown."""
    try:
        return Cause(cause).name.lower()
    except ValueError:
        return str(cause)


def known(number: int) -> int | None:
    return None if number < 0 else number


def one_of(names: Iterable[str], encode: Converter | None = None) -> JsonType:
    return JsonType({"enum": list(names), "type": "string"}, encode)


@lru_cache(maxsize=MINUTE_CACHE_SIZE)
def _minute(minutes: int) -> str:
    """Format a minute since the epoch. Raises OverflowError for years after 9999."""
    return (_EPOCH + timedelta(minutes=minutes)).isoformat(timespec="minutes")


def _base64(data: bytes | None) -> str | None:
    return None if data is None else b64encode(data).decode()


def _seconds(ms: int) -> int | float:
    return ms // 1000 if ms % 1000 == 0 else ms / 1000


ANY = JsonType({})
BOOLEAN = JsonType({"type": "boolean"})
INTEGER = JsonType({"type": "integer"})
NUMBER = JsonType({"type": "number"})
TEXT = JsonType({"type": "string"})
TEXT_MAP = JsonType({"additionalProperties": TEXT.schema, "type": "object"}, dict)
ID = JsonType({"format": "uuid", "type": "string"}, ids.to_text)
TIME = JsonType({"format": "date-time", "type": "string"}, iso_timestamp)
"""The JSON type of a timestamp, converted from epoch milliseconds."""
SECONDS = JsonType(NUMBER.schema, _seconds)
"""The JSON type of seconds, converted from milliseconds. It is an integer where that is exact."""
FACTOR = JsonType(NUMBER.schema, lambda permille: permille / 1000)
BYTES_OR_NULL = nullable(JsonType({"contentEncoding": "base64", "type": "string"}, _base64))
INTEGER_IF_KNOWN = nullable(JsonType(INTEGER.schema, known))
"""The JSON type of an integer that is null for -1."""
CURSOR = or_null(JsonType(TEXT.schema, str))
"""The JSON type of a page's cursor: an opaque string, or null after the last page."""
STATUS = one_of(get_args(StatusName), STATUS_OF_STATE.get)
"""The JSON type of a status, converted from a task's state."""
