"""A tool that runs beside a failing one finishes and is saved, but a timeout still stops it."""

import asyncio
import threading
from contextlib import suppress

import pytest
from pydantic_ai import Agent
from pydantic_ai.capabilities import Hooks

import tq
from tests.support.waiting import DEADLINE_S
from tests.system.integrations.agents.support import call, dawdle, expire_soon, scripted
from tq.integrations.pydantic_ai import TqDurability


def make_agent(*tools, capabilities=()):
    model = scripted([call(tool.__name__) for tool in tools])
    return Agent(model, name="support", tools=tools, capabilities=[*capabilities, TqDurability()])


@pytest.mark.parametrize("replay", ["lenient", "strict"])
@pytest.mark.parametrize("error", [tq.RetryLater, ConnectionError])
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("order", [1, -1], ids=["search first", "mail first"])
def test_a_mail_beside_a_failing_search_is_sent_once(tq_app, replay, error, is_blocking, order):
    mails, may_send = [], threading.Event()

    async def search() -> str:
        if tq.current().attempt == 1:
            asyncio.ensure_future(dawdle()).add_done_callback(lambda _: may_send.set())
            raise error("down")
        return "found"

    def blocking_mail() -> str:
        mails.append(may_send.wait(DEADLINE_S))
        return "sent"

    async def async_mail() -> str:
        mails.append(True)
        await dawdle()
        return "sent"

    agent = make_agent(*[search, blocking_mail if is_blocking else async_mail][::order])

    @tq.App(replay=replay).task
    async def answer():
        return sorted((await agent.run("hi")).output.split())

    assert (tq_app.finish(answer.send()), mails) == (["found", "sent"], [True])


def test_the_first_of_two_failures_is_raised_also_in_a_replay(tq_app):
    calls, seen = [], []

    async def late() -> None:
        calls.append("late")
        await dawdle()
        raise KeyError

    async def early() -> None:
        calls.append("early")
        raise ConnectionError

    agent = make_agent(late, early)

    @tq.App(replay="strict").task
    async def answer():
        try:
            await agent.run("hi")
        except (KeyError, ConnectionError) as error:
            seen.append(type(error))
        await tq.current().asleep("pause", "1s")

    tq_app.finish(answer.send())
    assert (seen, sorted(calls)) == ([ConnectionError] * 2, ["early", "late"])


@pytest.mark.parametrize("does_search_fail", [False, True])
def test_a_timeout_stops_a_slow_tool_and_the_replay_takes_the_fallback(tq_app, does_search_fail):
    effects, deadlines = [], []

    async def search() -> str:
        if does_search_fail:
            raise ConnectionError
        return "found"

    async def slow() -> None:
        effects.append("began")
        expire_soon(deadlines[-1])
        await dawdle()
        await dawdle()
        effects.append("ended")

    async def expire_in_replay(ctx, *, call, args, **_):
        if call.tool_name == "slow" and effects:
            expire_soon(deadlines[-1])
        return args

    agent = make_agent(search, slow, capabilities=[Hooks(before_tool_execute=expire_in_replay)])

    @tq.App(replay="strict").task
    async def answer():
        ctx = tq.current()
        try:
            async with asyncio.timeout(None) as deadline:
                deadlines.append(deadline)
                outcome = (await agent.run("hi")).output
        except TimeoutError:
            outcome = await ctx.astep("fallback", lambda: effects.append("fallback") or "fallback")
        await ctx.asleep("pause", "1s")
        return outcome

    assert (tq_app.finish(answer.send()), effects) == ("fallback", ["began", "fallback"])


def test_a_tool_that_never_ends_does_not_hide_the_failure_beside_it(tq_app):
    async def search() -> None:
        raise ConnectionError

    async def stuck() -> None:
        await asyncio.Event().wait()

    agent = make_agent(search, stuck)

    @tq.App().task(timeout="2s")
    async def answer():
        with suppress(ConnectionError):
            return (await agent.run("hi")).output
        return "failed"

    assert tq_app.finish(answer.send()) == "failed"
