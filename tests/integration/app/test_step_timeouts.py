"""Deadlines of waits and calls, and asyncio's timeouts around them."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from tq import TaskFailed, current
from tq.model.parsing import from_epoch_ms

HOUR = timedelta(hours=1)


@pytest.mark.parametrize("wait", ["sleep", "signal", "call"])
@pytest.mark.parametrize("is_duration", [False, True])
def test_a_wait_ends_at_its_deadline(tq_app, app, wait, is_duration):
    slow = app.task(name="slow")(lambda: current().wait_for_signal("never"))

    @app.task(max_retries=0)
    def until(deadline: datetime):
        ctx = current()
        timeout = deadline - from_epoch_ms(tq_app.clock.now_ms()) if is_duration else deadline
        try:
            match wait:
                case "sleep":
                    return ctx.sleep("wait", timeout)
                case "signal":
                    return ctx.wait_for_signal("wait", timeout)
                case "call":
                    return ctx.call("wait", slow.s(), timeout=timeout)
        except TimeoutError:
            ctx.sleep("replay", 0.001)
            return "late"

    deadline = from_epoch_ms(tq_app.clock.now_ms()) + HOUR

    assert tq_app.finish(until.send(deadline)) == (None if wait == "sleep" else "late")
    assert timedelta(0) <= from_epoch_ms(tq_app.clock.now_ms()) - deadline <= timedelta(milliseconds=1)
    assert [sent.status for sent in tq_app.tasks(slow)] == ["cancelled"] * (wait == "call")


@pytest.mark.parametrize("past", [-5, timedelta.min, datetime.min.replace(tzinfo=UTC)])
def test_a_time_in_the_past_means_no_wait(tq_app, app, past):
    handle = app.task(name="late")(lambda: current().sleep("nap", past)).send()

    assert len(tq_app.drain()) == 1
    assert handle.status() == "completed"


def test_a_saved_wait_ignores_its_argument(tq_app, app):
    durations = iter([1, "nonsense"])

    assert tq_app.finish(app.task(name="nap")(lambda: current().sleep("nap", next(durations))).send()) is None


def test_a_time_without_a_zone_is_refused(tq_app, app):
    naive = datetime.fromisoformat("2030-01-01")

    with pytest.raises(TaskFailed, match=r"sleep 'nap': .* no time zone"):
        tq_app.finish(app.task(name="nap")(lambda: current().sleep("nap", naive)).send())


def test_a_call_that_ends_in_time_returns_its_result(tq_app, app):
    child = app.task(name="child")(lambda: 7)

    @app.task
    async def parent():
        value = await current().acall("child", child.options(delay=5).s(), timeout=10)
        await current().asleep("past the deadline", 60)
        return value

    assert tq_app.finish(parent.send()) == 7


async def with_timeout(awaitable, seconds):
    async with asyncio.timeout(seconds):
        return await awaitable


async def around_gather(awaitable, seconds):
    async with asyncio.timeout(seconds):
        return await asyncio.gather(awaitable)


async def around_task_group(awaitable, seconds):
    async with asyncio.timeout(seconds), asyncio.TaskGroup() as tasks:
        tasks.create_task(awaitable)


async def wait_for_in_a_branch(awaitable, seconds):
    return await asyncio.gather(asyncio.wait_for(awaitable, seconds))


TIMEOUTS = [with_timeout, asyncio.wait_for, around_gather, around_task_group, wait_for_in_a_branch]


async def wait_with_timeout(awaitable, seconds):
    await asyncio.wait([asyncio.create_task(awaitable)], timeout=seconds)


async def race(*awaitables):
    branches = [asyncio.create_task(each) for each in awaitables]
    done, pending = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
    for each in pending:
        each.cancel()
    return done.pop().result()


async def race_against_sleep(awaitable, seconds):
    await (race(awaitable, asyncio.sleep(seconds)) if seconds else awaitable)


TIMERS = [*TIMEOUTS, wait_with_timeout, race_against_sleep]


@pytest.mark.parametrize("limit", TIMERS)
@pytest.mark.parametrize("seconds", [None, 600])
def test_a_timer_around_a_wait_parks_but_not_that_of_middleware(tq_app, app, limit, seconds):
    @app.middleware
    async def limit_each_run(call, ctx):
        return await with_timeout(call(), 600)

    @app.task
    async def approve():
        await limit(current().await_signal("x"), seconds)

    handle = approve.send()
    tq_app.drain()

    reason = handle.info().state_reason
    words = ("parked:", "signal 'x'", "timeout=", "ctx.asleep")
    assert all(each in reason for each in words) if seconds else reason.startswith("waiting")


@pytest.mark.parametrize("limit", TIMERS)
@pytest.mark.parametrize("is_late", [False, True])
def test_only_a_signal_that_came_before_the_timer_is_accepted(tq_app, deploys, effects, limit, is_late):
    async def order(ctx):
        await ctx.astep("load", int)
        await limit(ctx.await_signal("go"), 60)
        await ctx.astep("ship", effects, "ship")

    deploys.start(order)
    tq_app.advance(61 if is_late else 50)
    deploys.wake()
    tq_app.advance(3600)
    tq_app.drain()

    assert (bool(deploys.cause), effects) == ((True, []) if is_late else (False, ["ship"]))


@pytest.mark.parametrize("wait", ["sleep", "call"])
def test_a_timer_around_a_sleep_or_call_parks(deploys, wait):
    child = deploys.children.task(name="child", queue="unserved")(lambda: None)

    async def order(ctx):
        await asyncio.wait_for(ctx.asleep("x", 600) if wait == "sleep" else ctx.acall("x", child.s()), 60)

    deploys.start(order)

    assert f"cannot limit {wait} 'x'" in deploys.cause


@pytest.mark.parametrize("remedy", ["timeout=", "ctx.asleep"])
def test_the_remedies_for_a_timer_end_the_wait(tq_app, deploys, remedy):
    async def order(ctx):
        return await asyncio.wait_for(ctx.await_signal("go"), 60)

    async def repaired(ctx):
        if remedy == "ctx.asleep":
            return await race(ctx.await_signal("go"), ctx.asleep("limit", 60))
        with suppress(TimeoutError):
            return await ctx.await_signal("go", timeout=60)

    handle = deploys.start(order)
    assert remedy in deploys.cause
    deploys.serve(repaired)

    assert (deploys.cause, tq_app.finish(handle)) == ("", None)


def test_timers_that_are_not_around_a_wait_do_not_park(tq_app, deploys):
    async def order(ctx):
        async with asyncio.timeout(60) as ended:
            await ctx.astep("load", int)
        await ctx.asleep("rest", 600)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(ctx.asleep("beside", 600))
            await asyncio.sleep(0)
            await asyncio.wait_for(ctx.astep("check", int), 60)
        return ended.expired()

    handle = deploys.start(order)
    for _ in range(2):
        assert deploys.cause == ""
        tq_app.advance(600)
        tq_app.drain()

    assert handle.status() == "completed"


@pytest.mark.parametrize("limit", TIMEOUTS)
def test_a_handled_timeout_of_a_step_is_replayed(tq_app, app, effects, limit):
    async def hang():
        effects("primary")
        await asyncio.Event().wait()

    @app.task(max_retries=0)
    async def pay():
        ctx = current()
        await ctx.astep("load", int)
        with suppress(TimeoutError, ExceptionGroup):
            await limit(ctx.astep("primary", hang), 600 if effects else 0.01)
        await ctx.astep("backup", effects, "backup")
        await ctx.asleep("settle", 1)

    tq_app.finish(pay.send())

    assert effects == ["primary", "backup"]
