"""Finds the steps that earlier runs of the task saved for an agent run.

A request's name has its mode and model, as in 0.4.0, so that both releases can serve one task. A replay
ignores those: it takes the agent run's requests in the order in which they were saved.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import AsyncIterator, Sequence, Set
from contextlib import asynccontextmanager
from contextvars import ContextVar
from weakref import WeakKeyDictionary

import tq
from tq.integrations.pydantic_ai import runs

_MODEL_OPERATION = re.compile(r"([a-z_]+?)(_stream)?(\.(?!.* (run|turn) ).*)?")
"""Matches `request_stream.gpt-5`, but not the name of another run's step."""


class SavedRun:
    """names: those of all saved steps at its level. listed: the tools that its toolsets have now."""

    def __init__(self, agent: str, saved: Sequence[str], names: Set[str]) -> None:
        self.agent = agent
        self.listed: set[str] = set()
        self._suffix = runs.current_suffix()
        self._chars_max = runs.name_chars_max()
        self._saved = saved
        self.names = names
        self._model_steps: dict[str, deque[str]] = {}

    @property
    def is_in_past_turn(self) -> bool:
        """Whether an earlier run of the task came to the next request."""
        return bool(self._unreached("request"))

    def model_step(self, name: str) -> str:
        """Return the name for the next use of a model. name: pydantic-ai's, with the mode and the model."""
        if (runs.current_suffix(), runs.name_chars_max()) != (self._suffix, self._chars_max):
            return runs.step_name(name)  # a tool or one of its hooks uses the model
        operation = name.removeprefix(f"{self.agent}__model.").partition(".")[0].removesuffix("_stream")
        if unreached := self._unreached(operation):
            return unreached.popleft()
        step = runs.step_name(name)
        # A shortened name ends in a digest, from which a replay could not remove the mode and the model.
        if step.startswith(name + self._suffix) or step in self.names:
            return step
        return runs.step_name(f"{self.agent}__model.{operation}")

    def _unreached(self, operation: str) -> deque[str]:
        if operation not in self._model_steps:
            start = f"{self.agent}__model."
            names = (start + operation + mode + self._suffix for mode in ("", "_stream"))
            shortened = {runs.shorten(name, self._chars_max) for name in names}
            self._model_steps[operation] = deque(
                name for name in self._saved if name in shortened or self._is_use(name, start, operation)
            )
        return self._model_steps[operation]

    def _is_use(self, name: str, start: str, operation: str) -> bool:
        if not (name.startswith(start) and name.endswith(self._suffix)):
            return False
        parts = _MODEL_OPERATION.fullmatch(name.removeprefix(start).removesuffix(self._suffix))
        return parts is not None and parts[1] == operation

    def called_tools(self, turn: int) -> set[str]:
        """Return the tools that have a step in a turn, and any whose shortened step name may be of it."""
        start, tools = f"{self.agent}__tool:", set()
        for name in self._saved:
            if name.startswith(start):
                tool = name.removeprefix(start).partition(" ")[0]
                kept = name[: -runs.DIGEST_CHARS] if len(name) == self._chars_max else name
                expected = f"{start}{tool}{self._suffix} turn {turn} "
                if name.startswith(expected) or expected.startswith(kept):
                    tools.add(tool)
        return tools


SAVED_RUN: ContextVar[SavedRun | None] = ContextVar("tq_saved_agent_run", default=None)
"""That of the innermost agent run."""
_RUNS: WeakKeyDictionary[object, dict[tuple[str, str, str], SavedRun]] = WeakKeyDictionary()
_NAMES: WeakKeyDictionary[object, dict[str, tuple[list[str], set[str]]]] = WeakKeyDictionary()


@asynccontextmanager
async def saved_run(agent: str) -> AsyncIterator[None]:
    """Enter an agent run. Runs with the same `run_id` share their names, and so go on from each other."""
    ctx, outer = tq.current(), SAVED_RUN.get()
    levels = _NAMES.setdefault(ctx, {})
    if ctx.step_prefix not in levels:
        saved = await ctx.asaved_steps()
        levels[ctx.step_prefix] = saved, set(saved)
    identity = ctx.step_prefix, agent, runs.current_suffix()
    SAVED_RUN.set(_RUNS.setdefault(ctx, {}).setdefault(identity, SavedRun(agent, *levels[ctx.step_prefix])))
    try:
        yield
    finally:
        SAVED_RUN.set(outer)  # `reset` fails if the garbage collector closes the coroutine
