"""Keeps task options out of the log and the store until their cluster version; see `DESIGN.md`.

A node of an older release fails on a `TaskSpec` with more fields than it knows, wherever the spec is nested.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any, get_args, get_type_hints

from tq.task import TaskSpec
from tq.task_options import OPTIONS, TaskOption

_BLANK = TaskSpec(b"", "")


def find_gated_field(row: tuple[Any, ...], version: int) -> tuple[int, str] | None:
    """Return the cluster version and label of an option that this version lacks and a task in `row` sets."""
    if (missing := _options_missing_from(version)) and _holds_tasks(type(row)):
        tasks = list(_tasks_in(row))
        for option in missing:
            if any(task[option.position] != option.default for task in tasks):
                return option.cluster_version, option.label
    return None


def as_of_version(row: tuple[Any, ...], version: int) -> tuple[Any, ...]:
    """Return a command or stored row whose tasks omit the unset options that this version lacks."""
    if (missing := _options_missing_from(version)) and _holds_tasks(type(row)):
        return _cut(row, missing[0].position)
    return row


@cache
def _options_missing_from(version: int) -> tuple[TaskOption, ...]:
    return tuple(option for option in OPTIONS.values() if option.cluster_version > version)


@cache
def _holds_tasks(hint: Any) -> bool:
    parts = get_type_hints(hint).values() if hasattr(hint, "_fields") else get_args(hint)
    return hint is TaskSpec or any(map(_holds_tasks, parts))


def _tasks_in(row: Sequence[Any]) -> Iterator[TaskSpec]:
    for value in row:
        if type(value) is TaskSpec:
            yield value
        elif isinstance(value, (tuple, list)):
            yield from _tasks_in(value)


def _cut(row: Sequence[Any], width: int) -> tuple[Any, ...]:
    if type(row) is TaskSpec:
        return row[:width] if row[width:] == _BLANK[width:] else row
    return tuple([_cut(value, width) if isinstance(value, (tuple, list)) else value for value in row])
