"""Decodes a stored `TaskSpec`, and lists the fields added since version 1; see `DESIGN.md`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tq.broker.machine.records import decode_retry_policy
from tq.task import FlowSpec, TaskSpec

_SPEC_RETRY, _SPEC_DEPENDENCIES = map(TaskSpec._fields.index, ("retry", "dependencies"))
_SPEC_FLOW = TaskSpec._fields.index("flow")

GATED_TASK_FIELDS: dict[str, tuple[int, str]] = {
    "result_ttl_ms": (2, "result_ttl"),
    "flow": (2, "flow control"),
}
"""Field -> the cluster version it needs, and the option's name for errors."""


def find_gated_field(tasks: Sequence[TaskSpec], version: int) -> tuple[int, str] | None:
    """Return the row of a field that one of the tasks sets and this cluster version lacks, if any."""
    for name, gate in GATED_TASK_FIELDS.items():
        if gate[0] > version:
            default = TaskSpec._field_defaults[name]
            if any(getattr(task, name) != default for task in tasks):
                return gate
    return None


def decode_task_spec(row: list[Any]) -> TaskSpec:
    """Fields added since the row was written take their defaults."""
    if len(row) > _SPEC_RETRY:
        row[_SPEC_RETRY] = decode_retry_policy(row[_SPEC_RETRY])
    if len(row) > _SPEC_DEPENDENCIES:
        row[_SPEC_DEPENDENCIES] = tuple(row[_SPEC_DEPENDENCIES])
    if len(row) > _SPEC_FLOW and row[_SPEC_FLOW] is not None:
        row[_SPEC_FLOW] = FlowSpec(*row[_SPEC_FLOW])
    return TaskSpec(*row)
