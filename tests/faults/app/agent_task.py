"""The agent that runs beside the application. Its model and tools write each call to a ledger first."""

import asyncio
import json
import secrets
from pathlib import Path

from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.messages import ModelResponse, ToolReturnPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

import tq
from tq.integrations.pydantic_ai import TqDurability

CALL_SECONDS = 0.3
TURNS = (("stock", "price"), ("refund",))


def register(app):
    @app.task(name="agent", timeout="2m")
    async def answer(ledger: str) -> str:
        return (await agent.run(ledger, deps=ledger)).output

    return answer


def record(ledger, call, value):
    line = json.dumps({"call": call, "attempt": tq.current().attempt, "value": value})
    with Path(ledger).open("a") as file:
        file.write(f"{line}\n")


async def work(ledger, call):
    """Each execution has its own receipt, so the answer shows which one was used."""
    record(ledger, call, receipt := secrets.token_hex(4))
    await asyncio.sleep(CALL_SECONDS)
    return receipt


async def respond(messages, info):
    turn = sum(isinstance(each, ModelResponse) for each in messages)
    receipt = await work(messages[0].parts[-1].content, f"model {turn}")
    if turn < len(TURNS):
        yield {
            n: DeltaToolCall(name, "{}", tool_call_id=f"{name}-{receipt}")
            for n, name in enumerate(TURNS[turn])
        }
        return
    for part in (part for each in messages for part in each.parts if isinstance(part, ToolReturnPart)):
        yield f"{part.content} "
        await asyncio.sleep(CALL_SECONDS / 3)
    yield receipt


async def use_tool(ctx: RunContext[str]) -> str:
    return await work(ctx.deps, ctx.tool_name)


async def ask(ctx, requests, token):
    record(ctx.deps, "ask", [token, requests.approvals[0].tool_call_id])


agent = Agent(
    FunctionModel(stream_function=respond),
    name="chaos",
    deps_type=str,
    tools=[Tool(use_tool, name=name, requires_approval=name == "refund") for turn in TURNS for name in turn],
    capabilities=[HandleDeferredToolCalls(handler=ask), TqDurability(stream=True)],
)
