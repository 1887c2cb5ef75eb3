"""Wire schemas, derived on first use from the annotations of the message classes.

Without `Bounds`, an int is 0 to INT_MAX, a str is one line of up to TEXT_CHARS_MAX characters, bytes hold up
to PAYLOAD_BYTES_MAX and a list has up to PEER_LIST_ITEMS_MAX items. Requests narrow these. Replies mostly do
not, so that a client can read a newer broker whose limits are wider.
"""

from collections.abc import Callable
from functools import cache, partial
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

from tq.messages import Push, SettleItem
from tq.model import limits
from tq.model.bounds import UUID_BOUNDS, Bounds, Columns, marker_of
from tq.model.options import RULES, Rule
from tq.model.retry import CUSTOM, CUSTOM_DELAYS_MAX, RetryPolicy
from tq.model.task import Cause, FlowSpec, TaskSpec, limits_problem
from tq.protocol.fields import Blob, Field, FieldError, Flag, Id, Int, Line, ListOf, Metadata, Nullable, Text
from tq.protocol.records import Record, RowRule


def _check_custom_delays(policy: RetryPolicy) -> None:
    if policy.strategy == CUSTOM and not policy.delays_ms:
        raise FieldError(f"0 items; the custom strategy takes 1 to {CUSTOM_DELAYS_MAX}").within(".delays_ms")


def _check_option_rule(rule: Rule, task: TaskSpec) -> None:
    if not rule.allows(task):
        raise FieldError(rule.problem(rule.other.field)).within(f".{rule.option.field}")


def _check_ordered(flow: FlowSpec) -> None:
    if flow.concurrency != 1:
        raise FieldError(f"needs a concurrency of 1, not {flow.concurrency}").within(".is_ordered")


def _check_more_concurrency(flow: FlowSpec) -> None:
    problem = (
        limits_problem(flow.concurrency_limits) if flow.concurrency else "needs a first concurrency limit"
    )
    if not problem and any(limit.is_ordered for limit in flow.more_concurrency):
        problem = "has an ordered limit, which must be the task's first"
    if problem:
        raise FieldError(problem).within(".more_concurrency")


def _check_more_rates(flow: FlowSpec) -> None:
    if problem := limits_problem(flow.rates) if flow.rate_count else "needs a first rate":
        raise FieldError(problem).within(".more_rates")


def _check_pause(item: SettleItem) -> None:
    if item.cause not in (Cause.ERROR, Cause.SNOOZED):
        raise FieldError("needs the cause ERROR or SNOOZED").within(".pause")


def _check_total_dependencies(tasks: tuple[TaskSpec, ...]) -> None:
    count = sum([len(task.dependencies) for task in tasks])
    if count > limits.BATCH_DEPENDENCIES_MAX:
        raise FieldError(f"{count} dependencies in total; 0 to {limits.BATCH_DEPENDENCIES_MAX}")


_ROW_RULES: dict[type, dict[str, RowRule]] = {
    FlowSpec: {
        "is_ordered": _check_ordered,
        "more_concurrency": _check_more_concurrency,
        "more_rates": _check_more_rates,
    },
    SettleItem: {"pause": _check_pause},
    RetryPolicy: {"strategy": _check_custom_delays},
    TaskSpec: {rule.option.field: partial(_check_option_rule, rule) for rule in RULES},
}
"""Cross-field checks for rows nested in a request. Each runs only when the named field is non-zero."""
_LIST_RULES: dict[type, Callable[[Any], None]] = {TaskSpec: _check_total_dependencies}
"""Checks across all rows of a list."""


@cache
def schema_of(cls: type[tuple[Any, ...]], *, is_request: bool = False) -> Record:
    """Build the schema of a NamedTuple. Raises TypeError for an annotation that has no wire form."""
    hints = get_type_hints(cls, include_extras=True)
    rules = _ROW_RULES.get(cls) if is_request else None
    return Record(cls, rules, **{name: _field(hint, is_request) for name, hint in hints.items()})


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
        return schema_of(hint, is_request=is_request)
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


request_schema: Callable[[type], Record] = cache(partial(schema_of, is_request=True))
reply_schema: Callable[[type], Record] = schema_of
PUSHES: dict[type[Push], Record] = {cls: schema_of(cls) for cls in get_args(Push)}
