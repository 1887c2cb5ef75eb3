"""Decodes a stored `TaskSpec`, and finds the options that a cluster version lacks; see `DESIGN.md`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tq.broker.machine.records import decode_retry_policy
from tq.task import FlowSpec, TaskSpec
from tq.task_options import OPTIONS

_SPEC_RETRY, _SPEC_DEPENDENCIES = map(TaskSpec._fields.index, ("retry", "dependencies"))
_SPEC_FLOW = TaskSpec._fields.index("flow")
_GATED_OPTIONS = tuple(option for option in OPTIONS.values() if option.cluster_version > 1)


def find_gated_field(tasks: Sequence[TaskSpec], version: int) -> tuple[int, str] | None:
    """Return the cluster version and label of an option that a task sets and this version lacks, if any."""
    for option in _GATED_OPTIONS:
        if option.cluster_version > version:
            position, default = option.position, option.default
            if any(task[position] != default for task in tasks):
                return option.cluster_version, option.label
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
