"""Notes the commands that a broker applies, and finds what a cluster version has added to them."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, get_type_hints
from unittest.mock import patch

from tq.broker.machine.commands import COMMANDS, Command
from tq.broker.machine.machine import Machine
from tq.model.bounds import Since, marker_of


@contextmanager
def noting_commands() -> Iterator[list[Command]]:
    """Yield a list that gets each command that a state machine of this process applies."""
    logged: list[Command] = []
    apply = Machine.apply

    def note_commands(machine: Machine, index: int, now_ms: int, commands: Sequence[Command]) -> Any:
        logged.extend(commands)
        return apply(machine, index, now_ms, commands)

    with patch.object(Machine, "apply", note_commands):
        yield logged


def unused_additions(logged: list[Command], cluster_version: int) -> set[str]:
    """Name the version's commands that the log lacks, and its fields that no logged command has set."""
    commands = {cls for cls, row in COMMANDS.items() if row.version == cluster_version}
    fields = set(_new_fields_in(logged, cluster_version))
    unset = {name for name, _ in fields if (name, True) not in fields}
    return unset | {cls.__name__ for cls in commands - set(map(type, logged))}


def _new_fields_in(row: Any, cluster_version: int) -> Iterator[tuple[str, bool]]:
    """Yield each field of a cluster version, however deeply it is nested, and whether it is set."""
    for name in _new_fields(type(row), cluster_version):
        yield f"{type(row).__name__}.{name}", getattr(row, name) != row._field_defaults[name]
    for value in row if isinstance(row, tuple | list) else ():
        yield from _new_fields_in(value, cluster_version)


@cache
def _new_fields(cls: type, cluster_version: int) -> list[str]:
    hints = get_type_hints(cls, include_extras=True) if hasattr(cls, "_fields") else {}
    marks = {name: marker_of(hint, Since) for name, hint in hints.items()}
    return [name for name, since in marks.items() if since and since.cluster_version == cluster_version]
