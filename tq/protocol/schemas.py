"""Wire schemas, derived at import from the annotations of the message classes.

Without `Bounds`, an int is 0 to INT_MAX, a str is one line of up to TEXT_CHARS_MAX characters, bytes hold up
to PAYLOAD_BYTES_MAX and a list has up to PEER_LIST_ITEMS_MAX items. Requests narrow these. Replies mostly do
not, so that a client can read a newer broker whose limits are wider.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from types import UnionType
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin, get_type_hints

from tq import limits
from tq.bounds import UUID_BOUNDS, Bounds, Columns
from tq.messages import Push, Reply
from tq.protocol.fields import Blob, Field, FieldError, Flag, Id, Int, Line, ListOf, Metadata, Nullable, Text
from tq.protocol.records import Constrained, Record
from tq.retry import CUSTOM, CUSTOM_DELAYS_MAX, RetryPolicy
from tq.task import FlowSpec, TaskSpec

_Marker = TypeVar("_Marker")


def _check_custom_delays(policy: RetryPolicy) -> None:
    if policy.strategy == CUSTOM and not policy.delays_ms:
        raise FieldError(f"0 items; the custom strategy takes 1 to {CUSTOM_DELAYS_MAX}").within(".delays_ms")


def _check_unique_key(task: TaskSpec) -> None:
    if not task.unique_key:
        raise FieldError("is given without a unique_key").within(".unique_ttl_ms")


def _check_no_delay(task: TaskSpec) -> None:
    if task.delay_ms:
        raise FieldError("and delay_ms are both given; use only one").within(".schedule_at_ms")


def _check_ordered(flow: FlowSpec) -> None:
    if flow.concurrency != 1:
        raise FieldError(f"needs a concurrency of 1, not {flow.concurrency}").within(".is_ordered")


def _check_total_dependencies(tasks: tuple[TaskSpec, ...]) -> None:
    count = sum([len(task.dependencies) for task in tasks])
    if count > limits.BATCH_DEPENDENCIES_MAX:
        raise FieldError(f"{count} dependencies in total; 0 to {limits.BATCH_DEPENDENCIES_MAX}")


_ROW_RULES: dict[type, dict[str, Callable[[Any], None]]] = {
    FlowSpec: {"is_ordered": _check_ordered},
    RetryPolicy: {"strategy": _check_custom_delays},
    TaskSpec: {"schedule_at_ms": _check_no_delay, "unique_ttl_ms": _check_unique_key},
}
"""Cross-field checks for rows nested in a request. Each runs only when the named field is non-zero."""
_LIST_RULES: dict[type, Callable[[Any], None]] = {TaskSpec: _check_total_dependencies}
"""Checks across all rows of a list."""


@cache
def schema_of(kind: type[tuple[Any, ...]], *, is_request: bool = False) -> Record:
    """Build the schema of a NamedTuple. Raises TypeError for an annotation that has no wire form."""
    hints = get_type_hints(kind, include_extras=True)
    return Record(kind, **{name: _field(hint, is_request) for name, hint in hints.items()})


def marker_of(hint: Any, kind: type[_Marker]) -> _Marker | None:
    """Return the outermost `Annotated` marker of this class, if any."""
    return next((each for each in reversed(getattr(hint, "__metadata__", ())) if type(each) is kind), None)


def _field(hint: Any, is_request: bool) -> Field:
    bounds, columns = marker_of(hint, Bounds) or Bounds(), marker_of(hint, Columns)
    if get_origin(hint) is Annotated:
        hint = get_args(hint)[0]
    origin, args = get_origin(hint), get_args(hint)
    if origin in (Union, UnionType) and args[1:] == (type(None),):
        if bounds != Bounds():
            raise TypeError(f"{hint} has no wire form with outer bounds; write Annotated[...] | None")
        return Nullable(_field(args[0], is_request))
    if columns is not None:
        fields = (_field(arg, is_request) for arg in args)
        return Record(tuple, **dict(zip(columns.names, fields, strict=True)))
    if origin is tuple and args[1:] == (...,):
        return ListOf(
            _field(args[0], is_request),
            _high(bounds, limits.PEER_LIST_ITEMS_MAX),
            items_min=bounds.low,
            distinct=bounds.distinct,
            allow_copies=bounds.allow_copies,
            rule=_LIST_RULES.get(args[0]),
        )
    if hasattr(hint, "_fields"):
        row: Record | Constrained = schema_of(hint, is_request=is_request)
        if is_request:
            for name, rule in _ROW_RULES.get(hint, {}).items():
                row = Constrained(row, rule, given=name)
        return row
    return _scalar(hint, bounds)


def _scalar(hint: Any, bounds: Bounds) -> Field:
    if hint is bool:
        return Flag()
    if hint is int:
        return Int(bounds.low, _high(bounds, limits.INT_MAX))
    if hint is bytes:
        return Id() if bounds == UUID_BOUNDS else Blob(_high(bounds, limits.PAYLOAD_BYTES_MAX))
    if hint is str:
        high = _high(bounds, limits.TEXT_CHARS_MAX)
        return Text(high, truncate=bounds.truncate) if bounds.multiline else Line(high, chars_min=bounds.low)
    if hint == dict[str, str]:
        return Metadata()
    raise TypeError(f"{hint} has no wire form")


def _high(bounds: Bounds, default: int) -> int:
    return default if bounds.high is None else bounds.high


REPLIES: dict[type[Reply], Record] = {kind: schema_of(kind) for kind in get_args(Reply)}
PUSHES: dict[type[Push], Record] = {kind: schema_of(kind) for kind in get_args(Push)}
