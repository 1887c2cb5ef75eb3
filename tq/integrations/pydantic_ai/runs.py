"""Identifies the agent runs of a task, and names their steps. Saved steps depend on these names."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from hashlib import blake2b
from uuid import UUID, uuid5
from weakref import WeakKeyDictionary

import tq
from tq.model.task import NAME_CHARS_MAX

DIGEST_CHARS = 16

_SUFFIX: ContextVar[str] = ContextVar("tq_agent_step_suffix", default="")
"""The suffix of step names, which identifies the agent runs and tool calls that the code is in."""


@dataclass
class _Attempt:
    """The agent runs of one attempt of a task.

    numbers: of the runs that have no `run_id` from the caller. running: the names that are in use.
    """

    uses: Counter[str] = field(default_factory=Counter)
    numbers: dict[str, int] = field(default_factory=dict)
    running: set[tuple[str, str | None]] = field(default_factory=set)


_ATTEMPTS: WeakKeyDictionary[object, _Attempt] = WeakKeyDictionary()


def digest(text: str) -> str:
    return blake2b(text.encode(errors="backslashreplace"), digest_size=DIGEST_CHARS // 2).hexdigest()


def next_id(name: str) -> tuple[str, int]:
    """Number a use of a name, and return an id for it that is the same in every replay, and the number."""
    ctx, uses = tq.current(), _attempt().uses
    name = scoped(name)  # a replay skips the uses inside a saved step
    uses[name] += 1
    return str(uuid5(UUID(ctx.task_id), ascii((ctx.restarts, name, uses[name])))), uses[name]


def new_run_id(agent: str) -> str:
    run_id, number = next_id(f"run {agent}")
    _attempt().numbers[run_id] = number
    return run_id


def number_of(run_id: str) -> int | None:
    """Return the place of a run among those of its agent, from 1, or None if the caller gave its id."""
    return _attempt().numbers.get(run_id)


def numbered_suffix(number: int) -> str:
    return f" run #{number}" if number > 1 else ""


@contextmanager
def agent_run(agent: str, run_id: str) -> Iterator[None]:
    """Enter an agent's run. Raises BadRequest if a run that a replay could take for this one is in progress.

    tq's own check for shared names would miss it, since pydantic-ai begins steps in new asyncio tasks.
    """
    attempt = _attempt()
    number = number_of(run_id)
    identity = scoped(agent), run_id if number is None else None
    if identity in attempt.running:
        problem = (
            f"agent {agent!r:.80}: concurrent branches share this name, so a later run could swap their"
            " results; give each its own run_id, which must be the same in every attempt"
        )
        raise tq.if_uncaught(tq.BadRequest(problem), tq.Fatal(problem))
    attempt.running.add(identity)
    try:
        with naming(f" run {run_id}" if number is None else numbered_suffix(number)):
            yield
    finally:
        attempt.running.discard(identity)


@contextmanager
def naming(suffix: str) -> Iterator[None]:
    """Append `suffix` to the names of the steps in the block."""
    outer = _SUFFIX.get()
    _SUFFIX.set(outer + suffix)
    try:
        yield
    finally:
        _SUFFIX.set(outer)  # `reset` fails if the garbage collector closes the coroutine


def current_suffix() -> str:
    return _SUFFIX.get()


def name_chars_max() -> int:
    """Return the longest name of an agent's step.

    A third of the room is left for the steps inside one, such as those of a tool.
    """
    return (NAME_CHARS_MAX - len(tq.current().step_prefix)) * 2 // 3


def step_name(operation: str) -> str:
    return shorten(operation + _SUFFIX.get(), name_chars_max())


def shorten(name: str, chars_max: int) -> str:
    if len(name) <= chars_max and name.isprintable():
        return name
    return "".join(filter(str.isprintable, name[: max(0, chars_max - DIGEST_CHARS)])) + digest(name)


def scoped(name: str) -> str:
    """Make a name unique to the steps, agent runs and tool calls that the code is in."""
    return tq.current().step_prefix + name + _SUFFIX.get()


def _attempt() -> _Attempt:
    return _ATTEMPTS.setdefault(tq.current(), _Attempt())
