"""Agents that a release leaves waiting. With UPGRADED set, they are strict and configured otherwise."""

import os
from types import SimpleNamespace

from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls

import tq
from tests.system.integrations.agents.tasks import NotingModel, ask, note, quick, refund, slow
from tq.integrations.pydantic_ai import TqDurability

IS_UPGRADED = "UPGRADED" in os.environ
app = tq.App(replay="strict") if IS_UPGRADED else tq.App()


class Model(NotingModel):
    async def request(self, messages, model_settings, model_request_parameters):
        note(SimpleNamespace(prompt=messages[0].parts[0].content), f"model {len(messages) // 2 + 1}")
        return await super().request(messages, model_settings, model_request_parameters)


async def mail(ctx: RunContext) -> str:
    return await tq.current().astep("mail", lambda: note(ctx, "mail") or "mailed")


MODEL = "new" if IS_UPGRADED else "vendor/old"
mailer = Agent("test", name="mailer", output_type=mail, capabilities=[TqDurability()])
agent = Agent(
    Model(),
    name="support",
    tools=[*[quick] * (not IS_UPGRADED), slow, Tool(refund, requires_approval=True)],
    capabilities=[
        HandleDeferredToolCalls(handler=ask),
        TqDurability(stream=not IS_UPGRADED, models={MODEL: Model()}),
    ],
)


@app.task(name="answer")
async def answer(directory: str) -> str:
    assert (await mailer.run(directory)).output == "mailed"
    return (await agent.run(directory, model=MODEL)).output
