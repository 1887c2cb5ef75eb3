"""The agent and its task. For a real model, replace `fakes.model` with its name."""

from pydantic_ai import Agent, DeferredToolRequests, RunContext, Tool, UsageLimits
from pydantic_ai.capabilities import HandleDeferredToolCalls

from examples.agent import fakes
from tq import App, Breaker, Rate
from tq.integrations.pydantic_ai import TqDurability

app = App()


async def ask_a_person(ctx: RunContext[object], requests: DeferredToolRequests, token: str) -> None:
    fakes.post_to_inbox(token, [call.tool_call_id for call in requests.approvals])


agent = Agent(
    fakes.model,
    name="support",
    tools=[fakes.lookup, Tool(fakes.refund, requires_approval=True)],
    capabilities=[HandleDeferredToolCalls(handler=ask_a_person), TqDurability(stream=True)],
)


@app.task(
    timeout="30m",
    rate=Rate("90000/m", name="llm", cost="{tokens}", burst=20_000),
    breaker=Breaker(failures=5, cooldown="30s", name="llm"),
)
async def answer(question: str, tokens: int = 2_000) -> str:
    result = await agent.run(question, usage_limits=UsageLimits(total_tokens_limit=tokens))
    return result.output
