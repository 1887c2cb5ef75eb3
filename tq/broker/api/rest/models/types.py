"""Field types of request bodies. Each converts JSON to the broker's units and declares its OpenAPI schema.

Error messages never echo the value, which may be a payload or a key.
"""

import binascii
from base64 import b64decode
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, TypeAlias, TypeIs

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    GetCoreSchemaHandler,
    GetJsonSchemaHandler,
    PlainValidator,
    StringConstraints,
    WithJsonSchema,
)
from pydantic_core import PydanticUseDefault
from pydantic_core.core_schema import CoreSchema, no_info_before_validator_function

from tq.errors import BadRequest
from tq.model.ids import from_text, to_text
from tq.model.limits import (
    CHANGE_TASKS_MAX,
    FINGERPRINT_CHARS_MAX,
    NAMESPACE_QUOTA_MAX,
    PUBLISHED_NAME_CHARS_MAX,
    PURGE_TASKS_MAX,
    TIME_MS_MAX,
)
from tq.model.namespaces import NAME_PATTERN, NAME_RULE, name_error
from tq.model.parsing import parse_priority, parse_status, parse_timestamp
from tq.model.retry import DELAY_MS_MAX
from tq.model.task import (
    LIMIT_SIZE_MAX,
    NAME_CHARS_MAX,
    PRIORITY_MAX,
    RETRIES_MAX,
    STATUS_OF_STATE,
    TIMEOUT_MS_MAX,
    UNIQUE_KEY_CHARS_MAX,
    Priority,
)

NO_ID = b""
"""The value of a task id that the client left out, so that the broker generates one."""

_PRINTABLE = r"^[^\x00-\x1f\x7f-\x9f]*$"
_TIMESTAMP_SCHEMA = r"^(19[7-9][0-9]|[2-9][0-9]{3})-[0-9]{2}-[0-9]{2}T"
_BASE64_SCHEMA = r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
_WRAPPED_SCHEMA = r"^([A-Za-z0-9+/]{4}|[\r\n])*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?[\r\n]*$"
_WORD_CHARS_MAX = 64
_SECONDS = "a number of seconds"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UUID_CHARS_MAX = 36
_PRIORITIES = {member.name.lower(): int(member) for member in Priority}


def _task_id(value: object) -> bytes:
    if value is None:
        return NO_ID
    try:
        if isinstance(value, str) and len(value) <= _UUID_CHARS_MAX:
            return from_text(value)
    except BadRequest:
        pass
    raise ValueError("should be a UUID, such as 018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10")


def _required_id(value: object) -> bytes:
    if value is None:
        raise ValueError("should be a UUID")
    return _task_id(value)


def _base64(value: object) -> bytes | None:
    if value is None:
        return None
    try:
        if isinstance(value, str):
            has_lines = "\n" in value or "\r" in value  # far quicker than a `replace` that finds nothing
            return b64decode(value.replace("\r", "").replace("\n", "") if has_lines else value, validate=True)
    except binascii.Error, ValueError:
        pass
    raise ValueError("should be base64 with padding; or send payload_json")


def _namespace(name: str) -> str:
    if name_error(name):
        raise ValueError(f"should be {NAME_RULE}, as in 'shop-staging'")
    return name


def _integral(value: object) -> object:
    """Accept 5.0 as 5, since JSON does not distinguish them."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _priority(value: object) -> int:
    value = _integral(value)
    if type(value) is int and 0 <= value <= PRIORITY_MAX:
        return value
    if isinstance(value, str) and len(value) <= _WORD_CHARS_MAX:
        with suppress(BadRequest):
            return parse_priority(value)
    raise ValueError(f"should be an integer from 0 to {PRIORITY_MAX}, or high, normal or low")


def canonical_status(value: object) -> object:
    """Normalize spellings such as `InProgress`. Other values are left for the field's Literal to reject."""
    if isinstance(value, str) and len(value) <= _WORD_CHARS_MAX:
        with suppress(BadRequest):
            return STATUS_OF_STATE[parse_status(value)]
    return value


def _timestamp(value: object) -> int:
    """Return epoch milliseconds, or 0 for null. A time without an offset is UTC."""
    if value is None:
        return 0
    if isinstance(value, str):
        with suppress(BadRequest, OverflowError):
            time = parse_timestamp(value, "time", allow_naive=True)
            ms = (time.replace(tzinfo=time.tzinfo or UTC) - _EPOCH) // timedelta(milliseconds=1)
            if 0 < ms <= TIME_MS_MAX:
                return ms
    raise ValueError("should be an ISO 8601 time after 1970, such as 2030-01-31T08:00:00Z")


def _is_number(value: object) -> TypeIs[int | float]:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _thousandths(low: int, high: int, expected: str) -> PlainValidator:
    """Convert a number to thousandths within these bounds."""

    def read(value: object) -> int:
        # Compare first: it rejects NaN and infinity, and cannot overflow on a huge integer.
        if _is_number(value) and low <= value * 1000 <= high:
            return round(value * 1000)
        raise ValueError(f"should be {expected} from {low / 1000:g} to {high // 1000}")

    return PlainValidator(read)


def _seconds_schema(low_ms: int, high_ms: int) -> WithJsonSchema:
    return WithJsonSchema({"type": "number", "minimum": low_ms / 1000, "maximum": high_ms / 1000})


class _OrNull:
    """Treats null as an omitted field."""

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return no_info_before_validator_function(_default_if_null, handler(source))

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> Any:
        return {"anyOf": [handler(schema), {"type": "null"}]}


def _default_if_null(value: object) -> object:
    if value is None:
        raise PydanticUseDefault
    return value


OR_NULL = _OrNull()
"""Lets a field be null. Place it after the field's type and bounds."""
Name: TypeAlias = Annotated[
    str, StringConstraints(min_length=1, max_length=NAME_CHARS_MAX, pattern=_PRINTABLE)
]
NameOrEmpty: TypeAlias = Annotated[str, StringConstraints(max_length=NAME_CHARS_MAX, pattern=_PRINTABLE)]
PublishedName: TypeAlias = Annotated[
    str, StringConstraints(min_length=1, max_length=PUBLISHED_NAME_CHARS_MAX, pattern=_PRINTABLE)
]
UniqueKey: TypeAlias = Annotated[str, StringConstraints(max_length=UNIQUE_KEY_CHARS_MAX, pattern=_PRINTABLE)]
Note: TypeAlias = Annotated[str, StringConstraints(max_length=1_000, pattern=_PRINTABLE)]
NewId: TypeAlias = Annotated[
    bytes,
    PlainValidator(_task_id),
    WithJsonSchema({"anyOf": [{"type": "string", "format": "uuid"}, {"type": "null"}]}),
]
TaskId: TypeAlias = Annotated[
    bytes, PlainValidator(_required_id), WithJsonSchema({"type": "string", "format": "uuid"})
]
TaskIdText: TypeAlias = Annotated[
    str,
    PlainValidator(_required_id),
    AfterValidator(to_text),
    WithJsonSchema({"type": "string", "format": "uuid"}),
]
"""A task id in canonical form."""
Base64: TypeAlias = Annotated[
    bytes | None,
    PlainValidator(_base64),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "string", "contentEncoding": "base64", "pattern": _BASE64_SCHEMA},
                {"type": "string", "contentEncoding": "base64", "pattern": _WRAPPED_SCHEMA},
                {"type": "null"},
            ]
        }
    ),
]
PriorityNumber: TypeAlias = Annotated[
    int,
    PlainValidator(_priority),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "integer", "minimum": 0, "maximum": PRIORITY_MAX},
                {"type": "string", "enum": list(_PRIORITIES)},
                {"type": "string", "pattern": "^0{0,6}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])$"},
            ]
        }
    ),
]
Timestamp: TypeAlias = Annotated[
    int,
    PlainValidator(_timestamp),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "string", "format": "date-time", "pattern": _TIMESTAMP_SCHEMA},
                {"type": "null"},
            ]
        }
    ),
]
Delay: TypeAlias = Annotated[int, _thousandths(0, DELAY_MS_MAX, _SECONDS), _seconds_schema(0, DELAY_MS_MAX)]
Shift: TypeAlias = Annotated[
    int, _thousandths(-DELAY_MS_MAX, DELAY_MS_MAX, _SECONDS), _seconds_schema(-DELAY_MS_MAX, DELAY_MS_MAX)
]
Timeout: TypeAlias = Annotated[
    int, _thousandths(1, TIMEOUT_MS_MAX, _SECONDS), _seconds_schema(1, TIMEOUT_MS_MAX)
]
Factor: TypeAlias = Annotated[
    int,
    _thousandths(1_000, 1_000_000, "a number"),
    WithJsonSchema({"type": "number", "minimum": 1, "maximum": 1_000}),
]
Jitter: TypeAlias = Annotated[
    int, _thousandths(0, 1_000, "a number"), WithJsonSchema({"type": "number", "minimum": 0, "maximum": 1})
]
Retries: TypeAlias = Annotated[int, Field(ge=0, le=RETRIES_MAX), BeforeValidator(_integral)]
BulkLimit: TypeAlias = Annotated[int, Field(ge=1, le=CHANGE_TASKS_MAX), BeforeValidator(_integral)]
Fingerprint: TypeAlias = Annotated[
    str, StringConstraints(max_length=FINGERPRINT_CHARS_MAX, pattern=r"^[0-9a-f]*$")
]
Cursor: TypeAlias = Annotated[str, StringConstraints(pattern=r"^[1-9][0-9]{0,17}$")]
PurgeLimit: TypeAlias = Annotated[int, Field(ge=1, le=PURGE_TASKS_MAX), BeforeValidator(_integral)]
LimitSize: TypeAlias = Annotated[int, Field(ge=1, le=LIMIT_SIZE_MAX), BeforeValidator(_integral)]
NamespaceName: TypeAlias = Annotated[
    str, AfterValidator(_namespace), WithJsonSchema({"type": "string", "pattern": f"^{NAME_PATTERN}$"})
]
Quota: TypeAlias = Annotated[int, Field(ge=0, le=NAMESPACE_QUOTA_MAX), BeforeValidator(_integral)]
Retention: TypeAlias = Annotated[int, _thousandths(0, TIME_MS_MAX, _SECONDS), _seconds_schema(0, TIME_MS_MAX)]
