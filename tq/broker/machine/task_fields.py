"""Finds the task options that a cluster version lacks; see `DESIGN.md`."""

from __future__ import annotations

from collections.abc import Sequence

from tq.task import TaskSpec
from tq.task_options import OPTIONS

_GATED_OPTIONS = tuple(option for option in OPTIONS.values() if option.cluster_version > 1)


def find_gated_field(tasks: Sequence[TaskSpec], version: int) -> tuple[int, str] | None:
    """Return the cluster version and label of an option that a task sets and this version lacks, if any."""
    for option in _GATED_OPTIONS:
        if option.cluster_version > version:
            position, default = option.position, option.default
            if any(task[position] != default for task in tasks):
                return option.cluster_version, option.label
    return None
