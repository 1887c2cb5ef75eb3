"""Durable pydantic-ai agents: in a task, each model request and tool call is a step.

agent = Agent(model, name="support", tools=[lookup], capabilities=[TqDurability()])

@app.task(timeout="30m")
async def answer(question: str) -> str:
    return (await agent.run(question)).output

The rule: a finished model request or tool call is found again by its run, turn and call id, whatever else has
changed, and is never paid for twice. An output function counts as a tool.
"""

from tq.installation import install_extra, missing_libraries

if missing_libraries("pydantic_ai"):
    raise ModuleNotFoundError(
        f"durable agents need pydantic-ai; {install_extra('pydantic-ai')}", name="pydantic_ai"
    )

from tq.integrations.pydantic_ai.approvals import aresolve, resolve
from tq.integrations.pydantic_ai.durability import TqDurability

__all__ = ["TqDurability", "aresolve", "resolve"]
