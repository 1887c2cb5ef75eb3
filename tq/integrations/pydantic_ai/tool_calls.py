"""Gives a tool call in a replay the outcome that it had before, even if its checks now decide otherwise.

In every replay, pydantic-ai looks for the tool, validates the call and decides whether it needs approval. A
deploy or the time of day can change each answer. So a call that is held back saves that in a step, and
whichever outcome is saved first stands: a finished call is not repeated, and a refused one does not run.
"""

import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

from pydantic_ai import ApprovalRequired, ModelRetry, UserError
from pydantic_ai.messages import ToolCallPart

import tq
from tq.integrations.pydantic_ai import runs
from tq.integrations.pydantic_ai.missing_tools import unknown_tool
from tq.integrations.pydantic_ai.parallel_tools import ParallelTools
from tq.integrations.pydantic_ai.saved_runs import SAVED_RUN

REASON_CHARS_MAX = 4_000
_CHANGED_TOOL = re.compile(r"Tool \S+ (not found )?in dynamic toolset ")

Outcome = list[Any] | dict[str, str]
"""What a tool call's step saves: a list if the tool ran, or else `{"held": why, "reason": text}`."""


class ToolCall:
    """One tool call of an agent, in one run of the task. It saves whether the call ran or was refused."""

    def __init__(self, agent: str, tool: str, parallel: ParallelTools) -> None:
        self.step = runs.step_name(f"{agent}__tool:{tool}")
        self._unknown_step = runs.step_name(f"{agent}__unknown_tool")
        self._tool = tool
        self._parallel = parallel
        run = SAVED_RUN.get()
        self._was_unknown = (
            run is not None
            and self.step not in run.names
            and (run.is_in_past_turn or self._unknown_step in run.names)
        )
        self._has_begun = False
        self._saved: Outcome | Exception | None = None
        """The call's saved outcome, if a check has found one. `execute` then returns it without a call."""

    async def note_unknown(self) -> None:
        """Save that the agent has no such tool, so that the call does not run once it has."""
        if not self._was_unknown:
            with tq.current().optional_steps():
                await tq.current().astep(self._unknown_step, lambda: None)

    def refuse_if_changed(self, error: UserError) -> Outcome | None:
        """Return the outcome if the error says that a dynamic toolset no longer has the tool that it listed.

        The list is saved, so no retry could run the call.
        """
        if not _CHANGED_TOOL.match(error.message):
            return None
        tq.current().logger.warning("tool_changed", f"the model is asked for another call: {error.message}")
        return {
            "held": "invalid",
            "reason": f"Tool {self._tool!r} has changed or is gone, so it was not run.",
        }

    async def reject(self, error: Exception) -> bool:
        """Save that the call's arguments are invalid. False means that an earlier run accepted them."""
        return self._was_unknown or await self._hold("invalid", f"{error!s:.{REASON_CHARS_MAX}}")

    async def hold_for_approval(self) -> bool:
        """Save that the call needs approval. False means that an earlier run decided it without asking."""
        if self._was_unknown:
            return False
        return self._has_begun or await self._hold("approval")  # then the step itself has asked

    async def execute(self, run: Callable[[], Awaitable[list[Any]]]) -> list[Any]:
        """Run the tool as a step and return its value, or raise the error with which it was refused
        before.
        """
        if self._was_unknown:
            raise unknown_tool(self._tool)
        saved, self._saved, self._has_begun = self._saved, None, True
        outcome: Outcome | Exception = await self._step(run) if saved is None else saved
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, dict):
            raise ApprovalRequired() if outcome["held"] == "approval" else ModelRetry(outcome["reason"])
        return outcome

    async def _step(self, run: Callable[[], Awaitable[list[Any]]]) -> list[Any]:
        @wraps(run)  # a saved step has its function's name
        async def run_beside_others() -> list[Any]:
            try:
                return await run()
            except Exception, tq.Snooze:
                await self._parallel.let_others_finish(self)
                raise

        with self._parallel.in_step(self):
            return await tq.current().astep(self.step, run_beside_others)

    async def _hold(self, why: str, reason: str = "") -> bool:
        if self._saved is None:
            try:
                self._saved = await tq.current().astep(self.step, lambda: {"held": why, "reason": reason})
            except Exception as error:  # noqa: BLE001  the tool had raised it, and a hook had handled it
                self._saved = error
        is_held = isinstance(self._saved, dict) and self._saved["held"] == why
        if is_held:
            self._saved = None
        return is_held


CURRENT_CALL: ContextVar[ToolCall | None] = ContextVar("tq_tool_call", default=None)
"""The innermost tool call that is being checked or executed."""
_CALLS: WeakKeyDictionary[object, dict[str, ToolCall]] = WeakKeyDictionary()
_RESPONSES: WeakKeyDictionary[object, dict[str, ParallelTools]] = WeakKeyDictionary()


@contextmanager
def tool_call(agent: str, turn: int, part: ToolCallPart) -> Iterator[ToolCall]:
    """Enter a call, so that the steps of the block have its turn and id in their names."""
    ctx, outer = tq.current(), CURRENT_CALL.get()
    parallel = _RESPONSES.setdefault(ctx, {}).setdefault(runs.scoped(f"{agent} {turn}"), ParallelTools())
    with runs.naming(f" turn {turn} {part.tool_call_id}"):
        call = ToolCall(agent, part.tool_name, parallel)
        call = _CALLS.setdefault(ctx, {}).setdefault(ctx.step_prefix + call.step, call)
        CURRENT_CALL.set(call)
        try:
            yield call
        finally:
            CURRENT_CALL.set(outer)  # `reset` fails if the garbage collector closes the coroutine
