"""What the log and a parked task's reason say about branches."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import async_wait_until, wait_until
from tq.app.interpreter.asyncio_internals import has_unread_exception
from tq.app.steps.run import stuck_function


@pytest.fixture
def stuck(monkeypatch, warnings):
    monkeypatch.setattr(stuck_function, "PATIENCE_SECONDS", 0.001)
    return lambda: warnings("function_still_running")


def test_a_function_that_outlives_its_run_is_reported_and_not_interrupted(deploys, effects, stuck):
    async def code(ctx):
        try:
            await asyncio.gather(ctx.await_signal("go"))
        finally:
            await async_wait_until(stuck)
            effects("cleaned up")

    assert (deploys.start(code).status(), effects) == ("blocked", ["cleaned up"])
    assert "signal 'go'" in stuck()[0] and "TaskGroup" in stuck()[0]


def test_a_wait_in_a_thread_is_reported_likewise(deploys, stuck):
    def code(ctx):
        with ThreadPoolExecutor() as pool:
            pool.submit(ctx.wait_for_signal, "go")
            wait_until(stuck)

    deploys.start(code)

    assert "signal 'go'" in stuck()[0]


def test_a_bug_in_a_branch_that_nothing_awaits_is_reported(deploys, stuck):
    async def code(ctx):
        branch = asyncio.create_task(ctx.astep("parse", int, "x"))
        await async_wait_until(stuck)
        branch.exception()

    deploys.start(code)

    assert "ValueError" in stuck()[0]


def test_a_failure_that_the_function_has_seen_is_not_reported(deploys, stuck):
    async def code(ctx):
        await asyncio.gather(ctx.astep("parse", int, "x"), return_exceptions=True)
        await asyncio.sleep(0.02)  # the loop runs the earlier timer first

    assert (deploys.start(code).status(), stuck()) == ("completed", [])


def test_in_a_task_group_the_function_can_await_an_event_of_a_waiting_branch(deploys):
    async def code(ctx):
        approved = asyncio.Event()

        async def listen():
            await ctx.await_signal("go")
            approved.set()

        async with asyncio.TaskGroup() as group:
            group.create_task(listen())
            await approved.wait()

    handle = deploys.start(code)
    before = handle.status()
    deploys.wake()

    assert (before, handle.status()) == ("blocked", "completed")


def test_a_branch_that_gets_a_lock_after_the_run_leaves_no_exception_for_asyncio_to_log(deploys):
    branches = []

    async def code(ctx):
        lock = asyncio.Lock()

        async def approve(name):
            async with lock:
                await ctx.await_signal(name)

        branches.extend(asyncio.create_task(approve(name)) for name in "ab")
        await asyncio.wait(branches)

    deploys.start(code)

    assert list(map(has_unread_exception, branches)) == [False, False]


def test_a_parking_reason_names_the_error_in_a_group_and_keeps_its_advice(deploys, effects):
    def code(ctx):
        if effects:
            raise ExceptionGroup("unhandled errors in a TaskGroup", [NameError("typo " * 200)])
        ctx.step("plan", effects, "plan")
        ctx.wait_for_signal("go")

    deploys.start(code)
    deploys.wake()

    assert "raises NameError: typo" in deploys.cause and "or cancel the task" in deploys.cause
