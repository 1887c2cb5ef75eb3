"""A task does not sleep on a wait while another branch could go on, unless it says so."""

import asyncio
import threading

import anyio
import pytest

from tests.support.waiting import DEADLINE_S
from tq import current


async def race(*branches):
    tasks = [asyncio.ensure_future(each) for each in branches]
    _, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for each in pending:
        each.cancel()


async def hold(branch, wait):
    task = asyncio.create_task(branch)
    await wait
    await task


async def in_group(branch, wait):
    async with asyncio.TaskGroup() as group:
        group.create_task(branch)
        await wait


async def in_anyio_group(branch, wait):
    async with anyio.create_task_group() as group:
        for each in (branch, wait):
            group.start_soon(lambda each=each: each)


def run(tq_app, app, code):
    handle = app.task(name="code")(code).send()
    tq_app.drain()
    return handle


@pytest.mark.parametrize("combine", [race, asyncio.gather, hold, in_group, in_anyio_group])
@pytest.mark.parametrize("is_in_thread", [False, True])
def test_a_branch_that_is_cut_off_is_named(tq_app, app, warnings, combine, is_in_thread):
    is_over = threading.Event()

    async def deliver():
        try:
            await (asyncio.to_thread(is_over.wait, DEADLINE_S) if is_in_thread else asyncio.sleep(DEADLINE_S))
        finally:
            is_over.set()

    async def code():
        await combine(deliver(), current().await_signal("abort"))

    run(tq_app, app, code)

    (warning,) = warnings()
    assert "'deliver' (test_cut_off_branches.py" in warning and "keep_running" in warning


def test_keep_running_cures_it(tq_app, app, effects, warnings):
    async def deliver():
        with current().keep_running():
            await asyncio.sleep(0.01)
            await current().astep("post", effects, "post")

    async def code():
        await race(deliver(), current().await_signal("abort"))

    assert (run(tq_app, app, code).status(), effects, warnings()) == ("completed", ["post"], [])


@pytest.mark.parametrize("lock", [asyncio.Semaphore, anyio.Semaphore])
def test_a_branch_that_awaits_a_waiting_branch_is_not_named(tq_app, app, warnings, lock):
    async def code():
        semaphore = lock(1)

        async def approve(name):
            async with semaphore:
                await current().await_signal(name)

        await asyncio.gather(approve("a"), approve("b"))

    run(tq_app, app, code)

    assert warnings("branch_cut_off") == []


def test_a_deep_gather_is_not_cut_off(tq_app, app, effects):
    async def nest(depth):
        await (asyncio.gather(nest(depth - 1)) if depth else current().astep("inner", effects, "inner"))

    async def work():
        await nest(40)
        await current().astep("after", effects, "after")

    async def code():
        await asyncio.gather(work(), current().await_signal("go"))

    run(tq_app, app, code)

    assert effects == ["inner", "after"]


def test_items_pass_through_a_memory_stream_before_the_run_ends(tq_app, app, effects):
    async def code():
        sender, receiver = anyio.create_memory_object_stream()

        async def produce():
            async with sender:
                for item in range(100):
                    await sender.send(item)

        async def consume():
            async with receiver:
                await current().astep("total", effects, sum([item async for item in receiver]))

        await asyncio.gather(produce(), consume(), current().await_signal("go"))

    run(tq_app, app, code)

    assert effects == [4950]


def test_a_branch_that_never_rests_does_not_keep_the_run(tq_app, app, warnings):
    async def spin():
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0)

    async def code():
        await race(spin(), current().await_signal("go"))

    assert run(tq_app, app, code).status() == "blocked"
    assert "'spin'" in warnings("branch_cut_off")[0]


def test_a_race_followed_by_a_return_is_not_reported(tq_app, app, warnings):
    async def code():
        await race(current().await_signal("paid"), current().asleep("remind", "1d"))

    tq_app.finish(run(tq_app, app, code))

    assert warnings() == []
