"""Branches that share variables and locks, and messages beside them. `tests.model.branches` varies them."""

import asyncio
from contextlib import suppress

import pytest

from tests.model.branches.programs import KINDS
from tests.model.branches.world import check


@pytest.mark.parametrize("kind", KINDS)
def test_generated_programs_obey_the_rules(kind):
    assert list(filter(None, map(check, range(KINDS.index(kind), 64, len(KINDS))))) == []


# Waits beside a branch


def test_a_wait_that_precedes_a_gather_stays_before_it(deploys, effects):
    async def code(ctx):
        order = [await ctx.await_signal("go")]

        async def work(name):
            order.append(await ctx.astep(name, str, name))

        await asyncio.gather(work("a"), work("b"))
        effects(order)
        for _ in range(2):
            await ctx.await_signal("go")

    handle = deploys.start(code)
    for _ in range(3):
        deploys.wake("go", "first")

    assert (handle.status(), effects) == ("completed", [["first", "a", "b"]] * 3)


def test_a_sleeping_branch_sees_a_flag_that_was_set_after_a_signal(tq_app, deploys, effects):
    async def code(ctx):
        async def remind():
            await ctx.asleep("due", "1h")
            await ctx.astep(effects("thank" if is_paid else "remind"), int)

        is_paid = await ctx.astep("plan", bool)
        branch = asyncio.create_task(remind())
        is_paid = await ctx.await_signal("paid")
        await branch
        await ctx.asleep("replay", 1)

    handle = deploys.start(code)
    deploys.wake("paid", True)
    tq_app.finish(handle)

    assert effects == ["thank", "thank"]


def test_a_branch_starts_before_the_outcome_of_a_wait_in_every_run(tq_app, deploys, effects):
    async def code(ctx):
        async def remind():
            effects(is_paid)
            await ctx.asleep("due", "1h")

        is_paid = await ctx.astep("plan", bool)
        branch = asyncio.create_task(remind())
        is_paid = await ctx.await_signal("paid")
        await branch

    handle = deploys.start(code)
    deploys.wake("paid", True)
    tq_app.finish(handle)

    assert effects == [False] * 3


def test_a_retry_may_skip_a_wait_that_followed_a_failure(tq_app, deploys, effects):
    async def code(ctx):
        try:
            return await ctx.astep("sync", effects.failing, "sync")
        except ConnectionError as error:
            failure = error
        await ctx.await_signal("go")
        raise failure

    handle = deploys.start(code)
    deploys.wake()

    assert tq_app.finish(handle) == "sync"


# Steps beside a failure


def test_a_step_starts_without_yielding(tq_app, deploys, effects):
    async def code(ctx):
        async def send(number):
            if "ann" not in effects:
                await ctx.astep(f"send {number}", effects, "ann")

        await asyncio.gather(ctx.astep("fail", int, "x"), return_exceptions=True)
        await asyncio.gather(ctx.astep("succeed", int))
        await asyncio.gather(*map(send, range(3)))

    tq_app.finish(deploys.start(code))

    assert effects == ["ann"]


def test_a_consumer_handles_its_last_item_before_it_is_cancelled(tq_app, deploys, effects):
    async def code(ctx):
        queue = asyncio.Queue()

        async def consume():
            while item := await queue.get():
                queue.task_done()
                await ctx.astep(item, effects, item)

        consumer = asyncio.create_task(consume())
        for item in "ab":
            queue.put_nowait(item)
        await queue.join()
        consumer.cancel()

    tq_app.finish(deploys.start(code))

    assert effects == ["a", "b"]


def bookings(ctx, effects):
    """Return two branches under one lock. The first fails once."""
    lock = asyncio.Lock()

    async def book(name, failures):
        async with lock:
            await ctx.astep(name, effects.failing, name, times=failures)

    return book("a", 1), book("b", 0)


def test_the_next_holder_of_a_lock_waits_for_the_retry(tq_app, deploys, effects):
    async def code(ctx):
        await asyncio.gather(*bookings(ctx, effects))

    tq_app.finish(deploys.start(code))

    assert effects == ["a", "a", "b"]


def test_a_cancelled_holder_of_a_lock_does_not_save_the_failure_as_handled(tq_app, deploys, effects):
    async def code(ctx):
        try:
            async with asyncio.TaskGroup() as group:
                for each in bookings(ctx, effects):
                    group.create_task(each)
        except ExceptionGroup:
            raise RuntimeError("not booked") from None

    tq_app.finish(deploys.start(code))

    assert effects == ["a", "a", "b"]


def test_a_lock_passes_a_failure_on_from_an_inner_branch(tq_app, deploys, effects):
    async def code(ctx):
        lock = asyncio.Lock()

        async def book(name, failures):
            async with lock:
                await asyncio.gather(ctx.astep(name, effects.failing, name, times=failures))

        await asyncio.gather(book("a", 1), book("b", 0))

    tq_app.finish(deploys.start(code))

    assert effects == ["a", "a", "b"]


@pytest.mark.parametrize("return_exceptions", [True, False])
def test_the_next_step_runs_if_the_function_returns(tq_app, deploys, effects, return_exceptions):
    async def code(ctx):
        with suppress(ConnectionError):
            await asyncio.gather(*bookings(ctx, effects), return_exceptions=return_exceptions)

    tq_app.finish(deploys.start(code))

    assert effects == ["a", "b"]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_branch_can_clean_up_in_a_handler_after_its_sibling_fails(deploys, effects, is_cancelled):
    async def code(ctx):
        async def work():
            try:
                await ctx.astep("work", effects.failing, "work")
            finally:
                if is_cancelled:
                    cleaner.cancel()

        async def clean_up():
            try:
                await (asyncio.Event().wait() if is_cancelled else worker)
            finally:
                await ctx.astep("clean up", effects, "clean up")

        worker, cleaner = map(asyncio.create_task, (work(), clean_up()))
        await asyncio.gather(worker, cleaner)

    deploys.start(code)

    assert effects == ["work", "clean up"]


# Messages


@pytest.mark.parametrize("is_skipped_in_retry", [False, True])
def test_each_message_of_a_session_can_fail_once(tq_app, deploys, effects, is_skipped_in_retry):
    def code(ctx):
        while message := ctx.receive("next", ["add"], timeout="1h"):
            if not (is_skipped_in_retry and message.value in effects):
                ctx.step("add", effects.failing, message.value)

    deploys.options["max_retries"] = 1
    handle = deploys.start(code)
    for item in "abc":
        handle.signal("add", item)
    tq_app.finish(handle)

    assert "".join(effects) == ("abc" if is_skipped_in_retry else "aabbcc")


def test_a_blocking_wait_passes_over_several_malformed_signals(tq_app, deploys):
    handle = deploys.start(lambda ctx: ctx.wait_for_signal("n", type=int))
    for value in ("x", "y", 3):
        handle.signal("n", value)

    assert tq_app.finish(handle) == 3


def test_a_stricter_type_parks_a_task_that_used_the_signal_and_slept(tq_app, deploys):
    deploys.start(lambda ctx: (ctx.wait_for_signal("n"), ctx.sleep("decode again", "1h")))
    deploys.wake("n", "x")
    deploys.serve(lambda ctx: (ctx.wait_for_signal("n", type=int), ctx.sleep("decode again", "1h")))
    tq_app.advance("1h")
    tq_app.drain()

    assert "cannot read the saved signal 'n'" in deploys.cause
