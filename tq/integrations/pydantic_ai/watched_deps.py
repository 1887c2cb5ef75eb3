"""Saves what a tool changes in `ctx.deps` with the tool's step, because a replay skips the tool."""

from dataclasses import dataclass
from typing import Any

from pydantic_ai import RunContext, ToolsetTool, WrapperToolset

from tq.app.framework.running import watching_deps


@dataclass
class DepsWatchingToolset(WrapperToolset[Any]):
    """Wraps an agent's tools, so that their steps watch `ctx.deps`."""

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        with watching_deps(ctx.deps):
            return await super().call_tool(name, tool_args, ctx, tool)
