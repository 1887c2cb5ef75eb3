"""Runs a LangGraph graph in a task, so that a retry resumes it from its own checkpoints."""

from typing import Any

from tq import current


async def run_graph(graph: Any, inputs: dict[str, Any]) -> Any:
    """The graph needs a checkpointer that every worker can reach."""
    config = {"configurable": {"thread_id": current().task_id}}
    has_begun = (await graph.aget_state(config)).created_at is not None
    return await graph.ainvoke(None if has_begun else inputs, config, durability="sync")
