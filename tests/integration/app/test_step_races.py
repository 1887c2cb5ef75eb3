"""Branches get their outcomes in the same order in every run, and a cancelled wait takes nothing."""

import asyncio
import gc

import pytest

from tq import current
from tq.errors import Unsupported
from tq.messages import AwaitStep
from tq.testing.inline import AsyncDrainingClient


async def first_of(*awaitables):
    tasks = [asyncio.ensure_future(each) for each in awaitables]
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    return done.pop().result()


@pytest.fixture
def chat(app):
    @app.task
    async def chat():
        ctx, got = current(), []
        while "bye" not in got:
            got.append(await first_of(ctx.await_signal("user"), ctx.await_signal("tool")))
        return got

    return chat


@pytest.mark.parametrize("is_early", [False, True])
def test_a_wait_that_lost_a_race_leaves_its_signal_to_the_next(tq_app, chat, warnings, caplog, is_early):
    handle = chat.send()
    for name, value in (("user", "hi"), ("tool", "42"), ("user", "bye")):
        if not is_early:
            tq_app.drain()
        handle.signal(name, value)

    assert (tq_app.finish(handle), warnings()) == (["hi", "42", "bye"], [])
    gc.collect()
    assert "never retrieved" not in caplog.text


def test_the_signal_of_the_last_loser_is_reported_as_unread(tq_app, chat, warnings):
    handle = chat.send()
    handle.signal("user", "bye")
    handle.signal("tool", "late")

    assert tq_app.finish(handle) == ["bye"]
    assert "signal 'tool'" in warnings("signals_unread")[0]
    assert handle.info().state_reason == "completed with 1 unread signal"


def test_a_stop_signal_wins_against_the_next_tool(tq_app, app, effects):
    @app.task
    async def agent():
        ctx = current()

        async def tool(number):
            if effects(number) == 1:
                await app.handle(ctx.task_id).asignal("stop", "stopped")

        for number in range(5):
            if stop := await first_of(ctx.astep("tool", tool, number), ctx.await_signal("stop")):
                await ctx.asleep("replay", 1)
                return stop
        return "finished"

    assert (tq_app.finish(agent.send()), effects) == ("stopped", [0, 1])


def test_a_wait_in_the_background_ends_while_steps_keep_the_run_going(tq_app, app, effects):
    @app.task
    async def agent():
        ctx = current()
        stop = asyncio.create_task(ctx.await_signal("stop"))

        async def tool(number):
            if effects(number) == 2:
                await app.handle(ctx.task_id).asignal("stop")

        for number in range(8):
            if not stop.done():
                await ctx.astep("tool", tool, number)
        await ctx.asleep("replay", 1)

    tq_app.finish(agent.send())
    assert effects == [0, 1, 2]


def test_a_signal_wins_against_a_step_that_is_running(tq_app, app, effects):
    @app.task
    async def agent():
        ctx = current()
        stop = asyncio.create_task(ctx.await_signal("stop"))

        async def tool():
            effects("tool")
            await app.handle(ctx.task_id).asignal("stop", "stopped")
            await asyncio.Event().wait()

        winner = await first_of(stop, ctx.astep("tool", tool))
        await ctx.asleep("replay", 1)
        return winner

    assert (tq_app.finish(agent.send()), effects) == ("stopped", ["tool"])


def test_a_wait_that_begins_before_its_predecessor_notices_the_cancel_gets_the_older_signal(tq_app, app):
    @app.task
    async def hasty():
        ctx = current()
        loser = asyncio.create_task(ctx.await_signal("item"))
        await first_of(ctx.await_signal("go"), asyncio.shield(loser))
        loser.cancel()
        return [await ctx.await_signal("item") for _ in range(2)]

    handle = hasty.send()
    for name, value in (("go", 0), ("item", 1), ("item", 2)):
        handle.signal(name, value)

    assert tq_app.finish(handle) == [1, 2]


def test_children_are_handled_in_the_order_of_the_first_run(tq_app, app, effects):
    child = app.task(name="child")(lambda value: value)

    @app.task
    async def parent():
        ctx = current()
        calls = [ctx.acall(f"child {n}", child.options(delay=n).s(n)) for n in (3, 1, 2)]
        for each in asyncio.as_completed([asyncio.ensure_future(call) for call in calls]):
            await ctx.astep("store", effects, await each)

    tq_app.finish(parent.send())
    assert effects == [1, 2, 3]


def test_a_step_that_a_timer_cancelled_is_not_called_again(tq_app, app, effects):
    @app.task
    async def pay():
        ctx = current()

        async def primary():
            if effects("primary") and effects.count("primary") == 1:
                await asyncio.Event().wait()

        step = asyncio.create_task(ctx.astep("primary", primary))
        if not (await asyncio.wait([step], timeout=0.05))[0]:
            step.cancel()
            await ctx.astep("backup", effects, "backup")
        await ctx.asleep("settle", 1)

    tq_app.finish(pay.send())
    assert effects == ["primary", "backup"]


def test_a_step_that_a_task_group_cancelled_runs_in_the_retry(tq_app, app, effects):
    @app.task(max_retries=1)
    async def order():
        ctx = current()

        async def slow():
            if ctx.attempt == 1:
                await asyncio.Event().wait()
            return effects("slow")

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.astep("slow", slow))
                group.create_task(ctx.astep("flaky", effects.failing, "flaky"))
        finally:
            await ctx.astep("tidy", effects, "tidy")

    tq_app.finish(order.send())
    assert (effects[:2], sorted(effects[2:])) == (["flaky", "tidy"], ["flaky", "slow"])


def test_a_refused_cancellation_warns_that_the_wait_stays_open(tq_app, app, chat, warnings, monkeypatch):
    call = AsyncDrainingClient.call

    async def refusing(client, request, **options):
        if isinstance(request, AwaitStep) and request.is_cancelled:
            raise Unsupported
        return await call(client, request, **options)

    monkeypatch.setattr(AsyncDrainingClient, "call", refusing)
    handle = chat.send()
    handle.signal("user", "bye")

    assert tq_app.finish(handle) == ["bye"]
    assert "signal 'tool'" in warnings("wait_not_cancelled")[0]
