"""An agent that waits for a person."""

import asyncio
from datetime import timedelta

import pytest
from pydantic_ai import Agent, CallDeferred, DeferredToolResults, Tool, ToolDenied
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.durable_exec import ExternalEventError
from pydantic_ai.external_events import wait_for_external_event

import tq
from tests.system.integrations.agents.support import call, scripted
from tq.integrations.pydantic_ai import TqDurability, aresolve, resolve

YES = {"approvals": {"a": True}}


class Desk:
    """An agent whose refunds need approval. `before` are further capabilities."""

    def __init__(self, *turns, before=(), tools=(), **options):
        self.app, self.tokens, self.refunds = tq.App(), [], []
        self.agent = Agent(
            scripted(*turns or [[call("refund", "a")]]),
            name="support",
            tools=[Tool(self.refund, requires_approval=True), *tools],
            capabilities=[
                *before,
                HandleDeferredToolCalls(handler=self.ask, **options),
                TqDurability(stream=True),
            ],
        )

        @self.app.task
        async def answer():
            return (await self.agent.run("hi")).output

        self.send = answer.send

    async def refund(self) -> str:
        self.refunds.append(1)
        return "refunded"

    async def ask(self, ctx, requests, token):
        self.tokens.append(token)


@pytest.mark.parametrize("options", [{}, {"id": "desk", "name": "ask"}])
def test_the_agent_waits_without_a_slot_and_asks_once(tq_app, options):
    desk = Desk(**options)
    handle = desk.send()
    tq_app.drain()
    assert handle.status() == "blocked" and not desk.refunds and desk.tokens[0].startswith(handle.id)

    resolve(desk.app, desk.tokens[0], YES)

    assert tq_app.finish(handle) == "".join(handle.stream()) == "refunded"
    assert (len(desk.tokens), desk.refunds) == (1, [1])
    with pytest.raises(tq.InvalidStatus):
        resolve(desk.app, desk.tokens[0], YES)


async def test_a_denial_reaches_the_model(tq_app):
    desk = Desk()
    handle = desk.send()
    await tq_app.adrain()

    await aresolve(desk.app, desk.tokens[0], DeferredToolResults(approvals={"a": ToolDenied("too much")}))

    assert await tq_app.afinish(handle) == "too much" and not desk.refunds
    await tq_app.aclose()


def test_a_repeated_answer_does_not_approve_the_next_call(tq_app):
    desk = Desk([call("refund", "a")], [call("refund", "a")])
    handle = desk.send()
    tq_app.drain()
    for _ in range(2):
        resolve(desk.app, desk.tokens[0], YES)
    tq_app.drain()
    assert desk.refunds == [1]

    resolve(desk.app, desk.tokens[1], YES)
    assert tq_app.finish(handle) == "refunded" and desk.refunds == [1, 1]


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ({"approvals": {"b": True}}, "exactly the calls"),
        ({"approvals": {"a": True, "b": True}}, "exactly the calls"),
        ({"approval": {"a": True}}, "exactly the calls"),
        ({"calls": {"a": True}}, "exactly the calls"),
        ({**YES, "answered_by": {"b": "ops"}}, "unknown calls"),
        ({"approvals": {"a": "yes"}}, "must have the form"),
        (True, "must have the form"),
        (None, "must have the form"),
    ],
)
def test_a_bad_answer_is_refused_and_the_agent_keeps_waiting(tq_app, answer, error):
    desk = Desk()
    handle = desk.send()
    tq_app.drain()

    with pytest.raises(tq.BadRequest, match=error):
        resolve(desk.app, desk.tokens[0], answer)
    handle.signal(desk.tokens[0].partition("/")[2], answer)  # as over REST
    tq_app.drain()
    assert handle.status() == "blocked" and not desk.refunds

    resolve(desk.app, desk.tokens[0], YES)
    assert tq_app.finish(handle) == "refunded"


def test_a_bad_token_or_an_answer_that_is_not_json_is_refused(tq_app):
    desk = Desk()
    desk.send()
    tq_app.drain()

    for token in (None, "", desk.tokens[0][:-1]):
        with pytest.raises(tq.BadRequest, match="is not a token"):
            resolve(desk.app, token, YES)
    with pytest.raises(tq.BadRequest, match="cannot be converted to JSON"):
        resolve(desk.app, desk.tokens[0], object())


def test_the_answer_covers_what_an_earlier_handler_left(tq_app):
    async def measure() -> int:
        raise CallDeferred

    policy = HandleDeferredToolCalls(
        handler=lambda ctx, requests: DeferredToolResults(approvals={"b": False})
    )
    desk = Desk(
        [call("refund", "a"), call("refund", "b"), call("measure", "c")], before=[policy], tools=[measure]
    )
    handle = desk.send()
    tq_app.drain()

    resolve(desk.app, desk.tokens[0], {**YES, "calls": {"c": 42}})

    assert "42" in tq_app.finish(handle) and desk.refunds == [1]


def test_a_handler_may_answer_at_once(tq_app):
    class Lenient(Desk):
        async def ask(self, ctx, requests, token):
            return requests.build_results(approve_all=True)

    assert tq_app.finish(Lenient().send()) == "refunded"


def test_at_the_timeout_the_call_is_denied(tq_app):
    desk, start = Desk(timeout=timedelta(days=3)), tq_app.now

    assert "no answer to 'deferred_tool_calls' arrived within 3 days" in tq_app.finish(desk.send())
    assert tq_app.now - start == timedelta(days=3) and not desk.refunds


def test_other_waits_take_any_value_and_time_out_with_the_error_of_the_library(tq_app):
    desk = Desk([call("refund", "a")])

    @desk.agent.output_validator
    async def review(output: str) -> str:
        note = await wait_for_external_event("review", ask=desk.tokens.append)
        with pytest.raises(ExternalEventError):
            await wait_for_external_event("review", ask=desk.tokens.append, timeout=timedelta(hours=1))
        return f"{output} {note}"

    handle = desk.send()
    for answer in (YES, [1, 2]):
        tq_app.drain()
        resolve(desk.app, desk.tokens[-1], answer)

    assert tq_app.finish(handle) == "refunded [1, 2]"


def test_concurrent_runs_all_ask_and_each_goes_on_when_it_is_answered(tq_app):
    desk = Desk()

    @desk.agent.instructions
    async def slow(ctx) -> str:
        await asyncio.sleep(0.02 * int(ctx.run_id))
        return ""

    @desk.app.task
    async def several():
        results = await asyncio.gather(*(desk.agent.run("hi", run_id=each) for each in "012"))
        return [each.output for each in results]

    handle = several.send()
    tq_app.drain()
    assert len(set(desk.tokens)) == 3
    for count, token in enumerate(reversed(desk.tokens), 1):
        resolve(desk.app, token, YES)
        tq_app.drain()
        assert len(desk.refunds) == count
    assert tq_app.finish(handle) == ["refunded"] * 3


def test_a_cancelled_task_refuses_its_answer(tq_app):
    desk = Desk()
    handle = desk.send()
    tq_app.drain()
    handle.cancel()

    with pytest.raises(tq.InvalidStatus):
        resolve(desk.app, desk.tokens[0], YES)
    assert tq_app.drain() == [] and not desk.refunds
