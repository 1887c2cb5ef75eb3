"""The usage of an agent that a tool runs is the same in a replay."""

import asyncio
from decimal import Decimal

import pytest
from pydantic_ai import Agent, ModelRetry, RequestUsage, RunContext, UsageLimits
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel

import tq
from tests.system.integrations.agents.support import call, scripted
from tq.integrations.pydantic_ai import TqDurability

TOKENS = 6_000


def delegating(*turns, is_delegate_durable=True):
    """Return an agent whose tool `research` runs another, and the list of that one's requests."""
    requests = []

    async def respond(messages, info):
        requests.append(1)
        await asyncio.sleep(0)
        usage = RequestUsage(output_tokens=TOKENS, details={"searches": 2}, cost=Decimal("0.25"))
        return ModelResponse([TextPart("found")], usage=usage)

    capabilities = [TqDurability()] if is_delegate_durable else []
    delegate = Agent(FunctionModel(respond), name="delegate", capabilities=capabilities)

    async def research(ctx: RunContext, refuse: bool = False) -> str:
        output = (await delegate.run("look", usage=ctx.usage)).output
        if refuse:
            raise ModelRetry("ask again")
        return output

    return Agent(scripted(*turns), name="main", tools=[research], capabilities=[TqDurability()]), requests


@pytest.mark.parametrize("is_delegate_durable", [True, False])
@pytest.mark.parametrize(
    "turns",
    [
        [[call("research", "a")], [call("research", "b")]],
        [[call("research", "a"), call("research", "b")]],
        [[call("research", "a", refuse=True)], [call("research", "b")]],
    ],
    ids=["in turn", "parallel", "refused"],
)
def test_each_run_reports_the_usage_of_an_agent_outside_a_task(tq_app, turns, is_delegate_durable):
    agent, requests = delegating(*turns, is_delegate_durable=is_delegate_durable)
    usages = []

    @tq.App().task
    async def answer():
        usages.append((await agent.run("hi")).usage)
        await tq.current().asleep("pause", "1s")

    tq_app.finish(answer.send())

    assert len(requests) == 2
    assert usages == [asyncio.run(agent.run("hi")).usage] * 2
    assert usages[0].output_tokens > 2 * TOKENS


def test_a_limit_counts_the_tokens_from_before_a_wait(tq_app):
    agent, requests = delegating(*([call("research", call_id)] for call_id in "abcd"))

    @agent.instructions
    async def pause(ctx) -> str:
        await tq.current().asleep(f"turn {ctx.run_step}", "1s")
        return ""

    @tq.App().task
    async def answer():
        await agent.run("hi", usage_limits=UsageLimits(total_tokens_limit=TOKENS * 3 // 2))

    with pytest.raises(tq.TaskFailed, match="UsageLimitExceeded"):
        tq_app.finish(answer.send())
    assert len(requests) == 2
