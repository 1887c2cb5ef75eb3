"""Warns when a tool changes `ctx.deps`, because a replay skips the tool and so lacks the change."""

from collections import deque
from dataclasses import dataclass, field, is_dataclass
from itertools import islice
from typing import Any

from pydantic import BaseModel
from pydantic_ai import RunContext, ToolsetTool, WrapperToolset

import tq

VALUES_MAX = 1_000
"""How many values are compared, the least nested first."""
ITEMS_MAX = 50
"""Of one collection, so that a large one leaves room for the rest."""
_COLLECTIONS = (dict, list, tuple, set, deque)


@dataclass
class DepsCheckingToolset(WrapperToolset[Any]):
    """Wraps an agent's tools, and warns when one changes `ctx.deps`.

    warned: the names of the tools that this agent run has reported. ended: how many calls have ended.
    """

    warned: set[str] = field(default_factory=set)
    ended: int = 0

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        before, ended = Snapshot(ctx.deps), self.ended
        try:
            return await super().call_tool(name, tool_args, ctx, tool)
        finally:
            # Once a parallel call has ended, a change may come from its hooks, which a replay runs too.
            is_first, self.ended = self.ended == ended, self.ended + 1
            if is_first and name not in self.warned and Snapshot(ctx.deps).contents != before.contents:
                self.warned.add(name)
                warn_of_changed_deps(name)


def warn_of_changed_deps(tool: str) -> None:
    if tq.in_task():  # the garbage collector may be closing the call
        tq.current().logger.warning(
            "deps_changed",
            f"ctx.deps changed while the tool {tool!r} ran; after a wait or a retry, a finished tool"
            " is skipped and its change is missing, so return the data from the tool instead",
        )


class Snapshot:
    """The identities and sizes of what deps hold. It keeps the values alive, so that no id is used again."""

    def __init__(self, deps: object) -> None:
        self._values = values = [deps]
        for value in values:
            if (room := VALUES_MAX - len(values)) <= 0:
                break
            if isinstance(value, _COLLECTIONS):
                values += islice(value.values() if isinstance(value, dict) else value, min(room, ITEMS_MAX))
            # Other objects are clients and pools, whose state changes with use.
            elif value is deps or is_dataclass(value) or isinstance(value, BaseModel):
                values += _public_attributes(value)[:room]
        self.contents = [(id(each), len(each) if isinstance(each, _COLLECTIONS) else 0) for each in values]


def _public_attributes(record: object) -> list[object]:
    slots = {name: getattr(record, name, None) for name in getattr(type(record), "__slots__", ())}
    attributes = {**slots, **getattr(record, "__dict__", {})}
    return [value for name, value in attributes.items() if not name.startswith("_")]
