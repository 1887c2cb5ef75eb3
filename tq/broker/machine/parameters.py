"""Stores which parameter names each task type had at which time, from cluster version 3.

Types share BUCKETS rows of KV_TABLE by their hash, which bounds the space without a count or a clean-up.

    p | bucket 2 -> task type -> each ParameterPeriod, oldest first
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple
from zlib import crc32

from tq.broker.machine.commands import DeclareParameters
from tq.broker.machine.gated_fields import as_of_version
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows.rows import pack, unpack
from tq.messages import Done
from tq.model.limits import INT_MAX, PARAMETER_PERIODS_MAX
from tq.model.parameters import UNKNOWN, Parameters

BUCKETS = 4_096
BUCKET_TYPES_MAX = 8
"""The most task types in a bucket. A full one drops the type whose periods changed longest ago."""


class ParameterPeriod(NamedTuple):
    """Workers ran a task type with these parameters from since_ms. until_ms is 0 while they still do."""

    parameters: Parameters
    since_ms: int
    until_ms: int = 0


def read_periods(read: Callable[[bytes], bytes | None], task_type: str) -> list[ParameterPeriod]:
    row = read(_bucket_key(task_type))
    stored = () if row is None else unpack(row).get(task_type, ())
    return [ParameterPeriod(Parameters(*parameters), *times) for parameters, *times in stored]


def in_force(periods: Sequence[ParameterPeriod], created_ms: int, ended_ms: int) -> tuple[Parameters, ...]:
    """Return the parameter names that a task's type had during the task's life.

    ended_ms: 0 for a live task.
    The last is the newest of those that were in use longest.
    """
    found = [each for each in periods if not (0 < ended_ms < each.since_ms or 0 < each.until_ms < created_ms)]
    found.sort(key=lambda each: min(each.until_ms or INT_MAX, ended_ms or INT_MAX))
    return tuple(reversed(dict.fromkeys(each.parameters for each in reversed(found))))


def declare_parameters(state: MachineState, command: DeclareParameters) -> Done:
    table = state.workflows  # it holds the entry's changes to KV_TABLE
    for task_type, in_use in command.types:
        periods = read_periods(table.read, task_type)
        updated = _update(periods, in_use, command.is_complete, state.clock_ms)
        stored = [(as_of_version(each.parameters, state.version), *each[1:]) for each in updated]
        key = _bucket_key(task_type)
        row = table.read(key)
        others = [] if row is None else [pair for pair in unpack(row).items() if pair[0] != task_type]
        table.rows[key] = pack(dict([*others, (task_type, stored)][-BUCKET_TYPES_MAX:]))
    return Done()


def _update(
    periods: list[ParameterPeriod], in_use: Sequence[Parameters], is_complete: bool, now_ms: int
) -> list[ParameterPeriod]:
    current = [each.parameters for each in periods if not each.until_ms]
    updated = [
        each._replace(until_ms=each.until_ms or now_ms)
        if is_complete and each.parameters not in in_use
        else each
        for each in periods
    ]
    updated += [ParameterPeriod(parameters, now_ms) for parameters in in_use if parameters not in current]
    if len(updated) <= PARAMETER_PERIODS_MAX:
        return updated
    # The oldest periods become one, which keeps its names only if they differ in nothing but defaults.
    oldest, kept = updated[: 1 - PARAMETER_PERIODS_MAX], updated[1 - PARAMETER_PERIODS_MAX :]
    ends_ms = [each.until_ms for each in oldest]
    names, *others = {each.parameters.without_defaults() for each in oldest}
    merged = UNKNOWN if others or not any(each.parameters.defaults for each in oldest) else names
    return [ParameterPeriod(merged, oldest[0].since_ms, max(ends_ms) if all(ends_ms) else 0), *kept]


def _bucket_key(task_type: str) -> bytes:
    return b"\xffp" + (crc32(task_type.encode()) % BUCKETS).to_bytes(2)


HANDLERS: CommandHandlers = {DeclareParameters: declare_parameters}
