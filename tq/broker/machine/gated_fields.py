"""Keeps new fields out of the log and the store until their cluster version; see `DESIGN.md`.

A node of an older release fails on a row with more fields than it knows, however deeply the row is nested.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any, NamedTuple, get_args, get_type_hints

from tq.model.bounds import Option, Since, marker_of


class _Gate(NamedTuple):
    position: int
    default: object
    since: Since
    label: str


def find_gated_field(row: tuple[Any, ...], version: int) -> tuple[int, str] | None:
    """Return the cluster version and label of a field that this version lacks and `row` sets."""
    gate = min(_gates_set_in(row, version), default=None) if _has_gates(type(row), version) else None
    return None if gate is None else gate[1:]


def as_of_version(row: tuple[Any, ...], version: int) -> tuple[Any, ...]:
    """Return a command or stored row as an older cluster version can read it.

    The fields that the version lacks are dropped if they are unset, or are only hints.
    """
    return _cut(row, version) if _has_gates(type(row), version) else row


@cache
def _gates(cls: Any, version: int) -> tuple[_Gate, ...]:
    """Return the fields of a class that this cluster version does not have yet.

    Fields are only appended, so these are the last ones of the class.
    """
    hints = get_type_hints(cls, include_extras=True) if hasattr(cls, "_fields") else {}
    gates = []
    for position, (name, hint) in enumerate(hints.items()):
        since, option = marker_of(hint, Since), marker_of(hint, Option)
        if since is not None and since.cluster_version > version:
            label = name if option is None else option.label or option.name
            gates.append(_Gate(position, cls._field_defaults[name], since, label))
    return tuple(gates)


@cache
def _has_gates(hint: Any, version: int) -> bool:
    parts = get_type_hints(hint).values() if hasattr(hint, "_fields") else get_args(hint)
    return bool(_gates(hint, version)) or any(_has_gates(part, version) for part in parts)


def _is_set(row: Sequence[Any], gate: _Gate) -> bool:
    return not gate.since.is_hint and row[gate.position] != gate.default


def _gates_set_in(row: Sequence[Any], version: int) -> Iterator[tuple[int, int, str]]:
    for gate in _gates(type(row), version):
        if _is_set(row, gate):
            yield gate.position, gate.since.cluster_version, gate.label
    for value in row:
        if isinstance(value, (tuple, list)):
            yield from _gates_set_in(value, version)


def _cut(row: Sequence[Any], version: int) -> tuple[Any, ...]:
    gates = _gates(type(row), version)
    if gates and not any(_is_set(row, gate) for gate in gates):
        row = row[: gates[0].position]
    return tuple([_cut(value, version) if isinstance(value, (tuple, list)) else value for value in row])
