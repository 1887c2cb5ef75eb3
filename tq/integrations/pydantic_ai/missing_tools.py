"""Lets a replay reach the saved calls of tools that the agent no longer offers.

pydantic-ai refuses a call of such a tool before any hook sees it. So a replayed turn gets a placeholder for
each, whose call finds the saved outcome. No request that is sent has one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pydantic_ai import (
    AbstractToolset,
    FunctionToolset,
    ModelRetry,
    RunContext,
    Tool,
    ToolsetTool,
    WrapperToolset,
)

from tq.integrations.pydantic_ai.saved_runs import SAVED_RUN
from tq.model.limits import STEPS_MAX


class ListingToolset(WrapperToolset[Any]):
    """Wraps a toolset to record which tools it has, since an outer one may offer several of them as one."""

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        tools = await super().get_tools(ctx)
        if (run := SAVED_RUN.get()) is not None:
            run.listed = set(tools)
        return tools


@dataclass
class PlaceholderToolset(WrapperToolset[Any]):
    """Adds placeholders for removed tools whose calls a replay must reach. It wraps all other toolsets.

    make_durable: makes the calls of a toolset steps.
    """

    make_durable: Callable[[FunctionToolset[Any]], AbstractToolset[Any]]

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        tools, run = await super().get_tools(ctx), SAVED_RUN.get()
        # Turn 0 has no request. Its calls are those that a run with `deferred_tool_results` begins with.
        if run is None or not (run.is_in_past_turn or ctx.run_step == 0):
            return tools
        if not (missing := run.called_tools(ctx.run_step) - tools.keys() - run.listed):
            return tools
        # The tool's own limit on retries is not known, and its saved calls have kept to it.
        placeholders = _Placeholders([*map(_placeholder, sorted(missing))], id="tq", max_retries=STEPS_MAX)
        return {**tools, **await placeholders.get_tools(ctx)}

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        toolset = self.make_durable(tool.toolset) if isinstance(tool.toolset, _Placeholders) else self.wrapped
        return await toolset.call_tool(name, tool_args, ctx, tool)


class _Placeholders(FunctionToolset[Any]):
    pass


def _placeholder(name: str) -> Tool[Any]:
    async def refuse(**arguments: object) -> None:
        raise unknown_tool(name)

    return Tool.from_schema(refuse, name, None, {"type": "object"})


def unknown_tool(name: str) -> ModelRetry:
    return ModelRetry(f"Unknown tool name: {name!r}.")
