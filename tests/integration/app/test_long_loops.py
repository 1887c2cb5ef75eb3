"""Under `tq_app`, a long loop replays at each early wait, and then whenever its history has doubled."""

import asyncio
import threading
from collections import Counter

import pytest

import tq

TURNS = 80


@pytest.fixture
def app():
    return tq.App(replay="strict")


@pytest.fixture
def runs():
    return Counter()


@pytest.fixture
def loops(app, runs):
    def begin():
        runs[tq.current().task_id] += 1
        return tq.current()

    @app.task
    def increment(number):
        return number + 1

    @app.task(concurrency=1, rate="1000/s")
    def calls(turns):
        ctx, number = begin(), 0
        for _ in range(turns):
            number = ctx.call("next", increment.s(number))
        return number

    @app.task
    def sleeps(turns):
        ctx, number = begin(), 0
        for _ in range(turns // 2):
            number = ctx.step("next", sum, (number, 2))
            ctx.sleep("pause", "1d")
            ctx.publish("number", number)
        return number

    @app.task
    async def gathers(turns):
        ctx, number = begin(), 0
        for _ in range(turns // 2):
            result, _ = await asyncio.gather(
                ctx.acall("next", increment.s(number + 1)), ctx.asleep("pause", 60)
            )
            number = result
        return number

    @app.task
    async def async_calls(turns):
        ctx, number = begin(), 0
        for _ in range(turns):
            number = await ctx.acall("next", increment.s(number))
        return number

    return {"calls": calls, "sleeps": sleeps, "gathers": gathers, "async calls": async_calls}


@pytest.mark.parametrize(
    ("kind", "expected"), [("calls", 35), ("sleeps", 18), ("gathers", 35), ("async calls", 35)]
)
def test_a_long_loop_replays_at_doubling_intervals(tq_app, loops, runs, kind, expected):
    handle = loops[kind].send(TURNS)

    assert tq_app.finish(handle) == TURNS
    assert expected - 1 <= runs[handle.id] <= expected + 1


async def test_an_async_test_keeps_a_def_run_too(tq_app, loops, runs):
    handle = loops["sleeps"].send(TURNS)

    assert await tq_app.afinish(handle) == TURNS
    assert runs[handle.id] == 18
    await tq_app.aclose()


def test_a_kept_run_is_suspended_when_the_time_is_up_and_two_loops_take_turns(tq_app, loops):
    handles = [loops["sleeps"].send(TURNS) for _ in range(2)]

    tq_app.run_for("20d")

    assert [(each.info().status, each.read("number")) for each in handles] == [("scheduled", 40)] * 2
    assert [tq_app.finish(each) for each in handles] == [TURNS] * 2


def test_code_that_changes_its_course_late_is_still_parked(tq_app, app):
    names = iter(range(10_000))

    @app.task
    def drifting():
        for turn in range(TURNS):
            tq.current().sleep(f"pause {next(names)}" if turn == 40 else "pause", 1)

    with pytest.raises(tq.TaskFailed, match="parked"):
        tq_app.finish(drifting.send())


def test_a_childs_middleware_does_not_change_the_thread_of_a_kept_run(tq_app, app):
    local = threading.local()

    @app.middleware
    def note_task(call, ctx):
        local.task_id = ctx.task_id
        return call()

    @app.task
    def child():
        pass

    @app.task
    def parent():
        for _ in range(36):
            tq.current().call("child", child.s())
            assert local.task_id == tq.current().task_id

    tq_app.finish(parent.options(max_retries=0).send())


def test_a_stream_has_each_value_once(tq_app, app):
    @app.task
    def ticking():
        for turn in range(40):
            tq.current().sleep("pause", 1)
            if turn > 35:
                tq.current().emit(turn)

    tq_app.finish(handle := ticking.send())

    assert list(handle.stream()) == [36, 37, 38, 39]
