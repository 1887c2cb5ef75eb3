"""The `TaskSpec` fields that were added after cluster version 1. See `DESIGN.md` before adding one."""

from __future__ import annotations

from collections.abc import Sequence

from tq.task import TaskSpec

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
