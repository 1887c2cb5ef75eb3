"""Completes the tasks of REST and gRPC requests, and notes which options they have left out."""

from typing import Any

from tq.model.options import OPTIONS
from tq.model.retry_defaults import UNUSED_DELAYS, default_max_retries, has_unused_delays, with_written_delays
from tq.model.task import (
    OMITS_MAX_RETRIES,
    OMITS_OTHERS,
    OMITS_PRIORITY,
    OMITS_QUEUE,
    OMITS_TIMEOUT,
    TaskSpec,
)
from tq.telemetry.logs import get_logger

WARNINGS_MAX = 100
"""The most warnings of a process. Senders choose the task types, so there could be any number."""

_BITS = {
    "queue": OMITS_QUEUE,
    "priority": OMITS_PRIORITY,
    "timeout": OMITS_TIMEOUT,
    "max_retries": OMITS_MAX_RETRIES,
}
_DEFAULTED = tuple((OPTIONS[name].position, OPTIONS[name].default, bit) for name, bit in _BITS.items())
_TASK_TYPE, _MAX_RETRIES, _RETRY = map(TaskSpec._fields.index, ("task_type", "max_retries", "retry"))
BLANK_FIELDS = (b"", "", b"", *(None if name in _BITS else each.default for name, each in OPTIONS.items()))
"""The `fields` for `completed_spec` of a request that sets no option."""

_log = get_logger("broker")
_warned: set[str] = set()


def completed_spec(fields: list[Any]) -> TaskSpec:
    """Build a TaskSpec from a request's fields, noting which options the sender left out.

    `fields` are those before `omitted`. The ones that have a bit there are None if left out.
    """
    omitted = OMITS_OTHERS
    for position, default, bit in _DEFAULTED:
        if fields[position] is None:
            fields[position] = default
            omitted |= bit
    if (policy := fields[_RETRY]) is not None:
        if has_unused_delays(policy):
            _warn_of_unused_delays(fields[_TASK_TYPE])
            policy = policy._replace(delays_ms=())
        fields[_RETRY] = with_written_delays(policy)
        if omitted & OMITS_MAX_RETRIES:
            fields[_MAX_RETRIES] = default_max_retries(policy)
    return tuple.__new__(TaskSpec, (*fields, omitted))


def _warn_of_unused_delays(task_type: str) -> None:
    if task_type not in _warned and len(_warned) < WARNINGS_MAX:
        _warned.add(task_type)
        _log.warning("retry_overridden", UNUSED_DELAYS, task_type=task_type)
