"""Saves the usage that a tool adds to its run, as it does by running an agent with `usage=ctx.usage`.

A replay skips the tool, so the step must hold that usage, or `UsageLimits` would start again after each wait.
Each call works on a copy, because parallel tools could not tell their shares of one object apart.
"""

from contextvars import ContextVar
from copy import copy
from dataclasses import replace
from typing import Any

from pydantic import TypeAdapter
from pydantic_ai import RunContext, RunUsage, ToolsetTool, WrapperToolset

_USAGE = TypeAdapter(RunUsage)


class CallUsage:
    """One tool call's copy of its run's usage."""

    def __init__(self, run_usage: RunUsage) -> None:
        self.total = copy(run_usage)
        self._before = copy(run_usage)

    @property
    def added(self) -> RunUsage:
        return self.total - self._before

    def dump(self) -> object:
        """Return what was added as JSON, or None."""
        added = self.added
        return _USAGE.dump_python(added, mode="json") if added.has_values() else None

    def restore(self, dumped: object) -> None:
        if dumped is not None:
            self.total.incr(_USAGE.validate_python(dumped))


CALL_USAGE: ContextVar[CallUsage | None] = ContextVar("tq_tool_usage", default=None)
"""The usage of the innermost tool call."""


class UsageToolset(WrapperToolset[Any]):
    """Wraps tools to give each call its own `CallUsage`, which is added to the run's when the call ends."""

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        usage, outer = CallUsage(ctx.usage), CALL_USAGE.get()
        CALL_USAGE.set(usage)
        try:
            return await super().call_tool(name, tool_args, replace(ctx, usage=usage.total), tool)
        finally:
            CALL_USAGE.set(outer)  # `reset` fails if the garbage collector closes the coroutine
            ctx.usage.incr(usage.added)
