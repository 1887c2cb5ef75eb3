"""Temporarily patches a safeguard out of the production code."""

import __future__

import inspect
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from tests.sim.consensus import NodeFactory
from tests.sim.hardened import HARDENED
from tests.sim.schedule import Fault, Options, Schedule, from_seed

ABSENT = object()
"""Deletes an override, exposing the inherited method."""
SPARE_SEEDS = range(1, 21)
"""Any change to the simulated workload shifts every seed's timing, so a pinned seed may stop failing."""


class Change(NamedTuple):
    """owner: a class or a module. other: what takes the attribute's place."""

    owner: Any
    attribute: str
    other: Any


class Seeds(NamedTuple):
    """Short runs of which one must violate `sign`.

    kinds: fault kinds to draw from. seeds: tried first, then SPARE_SEEDS.
    options, faults: replace those that the seed generates.
    """

    sign: str
    kinds: tuple[str, ...]
    seeds: tuple[int, ...]
    options: dict[str, Any] = {}  # noqa: RUF012  never written to
    seconds: float = 7.0
    faults: tuple[Fault, ...] = ()

    def schedules(self) -> Iterator[Schedule]:
        for seed in dict.fromkeys((*self.seeds, *SPARE_SEEDS)):
            schedule = from_seed(seed, seconds=self.seconds, kinds=self.kinds)
            options = schedule.options._replace(**self.options)
            yield schedule._replace(options=options, faults=self.faults or schedule.faults)


class Scenario(NamedTuple):
    """A test that must fail without the safeguard. by: the expected error, if a broken patch could raise it
    too.
    """

    test: Callable[..., None]
    arguments: dict[str, Any] = {}  # noqa: RUF012  never written to
    by: type[Exception] | None = None


class Ablation(NamedTuple):
    """codes: ids of the disabled safeguards; several if they back each other up."""

    codes: str
    name: str
    changes: tuple[Change, ...]
    trap: Seeds | Scenario

    def make(self) -> NodeFactory:
        """Return a factory of nodes that lack the safeguard."""

        @contextmanager
        def during(options: Options) -> Iterator[None]:
            with HARDENED.during(options), self.in_force():
                yield

        return HARDENED._replace(name=self.name, during=during)

    @contextmanager
    def in_force(self) -> Iterator[None]:
        before = [(owner, name, vars(owner)[name]) for owner, name, _ in self.changes]
        for owner, name, other in self.changes:
            if other is ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, other)
        try:
            yield
        finally:
            for owner, name, original in before:
                setattr(owner, name, original)


def edited(owner: Any, attribute: str, *edits: tuple[str, str]) -> Change:
    """Return a Change that recompiles the function with (old, new) text replacements.

    Raises LookupError unless each old text occurs exactly once; update the ablation when the source changes.
    """
    found = vars(owner)[attribute]
    function: Any = found.fget if isinstance(found, property) else getattr(found, "__wrapped__", found)
    source = textwrap.dedent(inspect.getsource(function))
    for old, new in edits:
        if source.count(old) != 1:
            raise LookupError(f"{attribute} has {source.count(old)} times {old!r}")
        source = source.replace(old, new)
    names: dict[str, Any] = {}
    code = compile(source, f"<{attribute} edited>", "exec", __future__.annotations.compiler_flag)
    exec(code, function.__globals__, names)
    return Change(owner, attribute, names[attribute])
