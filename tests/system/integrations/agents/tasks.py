"""An agent on TestModel for real workers. Each call is noted in the directory that the prompt names."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path

from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.test import TestModel

import tq
from tq.integrations.pydantic_ai import TqDurability

app = tq.App()


def note(ctx, call):
    with Path(ctx.prompt, "calls").open("a") as file:
        file.write(f"{call}\n")


class NotingModel(TestModel):
    @asynccontextmanager
    async def request_stream(self, messages, model_settings, model_request_parameters, run_context=None):
        note(run_context, f"model {run_context.run_step}")
        async with super().request_stream(
            messages, model_settings, model_request_parameters, run_context
        ) as stream:
            yield stream


def quick(ctx: RunContext) -> str:
    note(ctx, "quick")
    return "quick result"


async def slow(ctx: RunContext) -> str:
    note(ctx, "slow")
    while not Path(ctx.prompt, "go").exists():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return "slow result"


async def refund(ctx: RunContext) -> str:
    note(ctx, "refund")
    return "refund result"


async def ask(ctx, requests, token):
    note(ctx, f"ask {token} {requests.approvals[0].tool_call_id}")


agent = Agent(
    NotingModel(),
    name="support",
    tools=[quick, slow, Tool(refund, requires_approval=True)],
    capabilities=[HandleDeferredToolCalls(handler=ask), TqDurability(stream=True)],
)


@app.task(name="answer")
async def answer(directory: str) -> str:
    return (await agent.run(directory)).output


@app.task(name="answer_in_a_thread")
def answer_in_a_thread(directory: str) -> str:
    return agent.run_sync(directory).output
