"""Programs of release 0.6.0 that lie just outside the corrections which `test_shared_state` covers."""

import asyncio
import inspect
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress

import pytest

# Steps beside a failure


@pytest.mark.parametrize("trigger", ["event", "queue", "new task"])
def test_a_branch_that_a_failing_one_wakes_starts_no_step(deploys, effects, warnings, trigger):
    async def code(ctx):
        event, queue, tasks = asyncio.Event(), asyncio.Queue(), []
        waits = {"event": event.wait, "queue": queue.get}

        async def work():
            try:
                await ctx.astep("work", effects.failing, "work")
            finally:
                event.set()
                queue.put_nowait(None)
                if trigger not in waits:
                    tasks.append(asyncio.create_task(ctx.astep("clean up", effects, "clean up")))

        async def clean_up():
            if trigger in waits:
                await waits[trigger]()
                await ctx.astep("clean up", effects, "clean up")

        tasks += map(asyncio.create_task, (work(), clean_up()))
        await asyncio.gather(tasks[1], asyncio.shield(tasks[0]))

    deploys.start(code)

    assert effects == ["work"]
    assert "step 'clean up' is not started in this run" in warnings("step_not_started")[0]


@pytest.mark.parametrize("block", ["except", "finally"])
def test_a_failing_branch_can_clean_up_itself(deploys, effects, block):
    async def code(ctx):
        async def work():
            try:
                await ctx.astep("work", effects.failing, "work")
            except ConnectionError:
                if block == "except":
                    await ctx.astep("clean up", effects, "clean up")
                raise
            finally:
                if block == "finally":
                    await ctx.astep("clean up", effects, "clean up")

        await asyncio.gather(work(), ctx.asleep("other", 1))

    deploys.start(code)

    assert effects == ["work", "clean up"]


def test_a_step_after_a_tolerated_error_starts_without_yielding(tq_app, deploys, effects):
    async def code(ctx):
        async def validate():
            async with asyncio.timeout(None):
                await ctx.astep("load", int)
                raise ValueError("invalid")

        async def send(name):
            if "mail" not in effects:
                await ctx.astep(name, effects, "mail")

        await asyncio.gather(validate(), return_exceptions=True)
        async with asyncio.Condition():  # no branch can have released the function's own lock
            await asyncio.gather(send("a"), send("b"))

    tq_app.finish(deploys.start(code))

    assert effects == ["mail"]


def test_a_replayed_wait_does_not_yield_for_branches_that_have_ended(tq_app, deploys, effects):
    async def ping():
        effects("ping")

    async def code(ctx):
        await ctx.astep("outer", lambda: asyncio.gather(ctx.astep("a", int), ctx.astep("b", int)))
        pinging = asyncio.create_task(ping())
        await ctx.await_signal("go")
        pinging.cancel()

    handle = deploys.start(code)
    handle.signal("go")
    tq_app.finish(handle)

    assert effects == ["ping"]


async def returning_errors(branch):
    await asyncio.gather(branch, return_exceptions=True)


async def catching_errors(branch):
    with suppress(ValueError):
        await asyncio.gather(branch)


async def in_a_group(branch):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(branch)


async def as_completed(branch):
    await next(asyncio.as_completed([branch]))


async def as_a_task(branch):
    with suppress(ValueError):
        await asyncio.create_task(branch)


@pytest.mark.parametrize("is_nested", [False, True], ids=["function", "branch"])
@pytest.mark.parametrize(
    "join", [asyncio.gather, returning_errors, catching_errors, in_a_group, as_completed, as_a_task]
)
def test_a_tolerated_error_delays_no_step_inside_async_with(tq_app, deploys, effects, join, is_nested):
    async def code(ctx):
        async def check():
            async with nullcontext():
                await ctx.astep("load", int)
                raise ValueError

        async def mail(name):
            await has_checked.wait()
            async with nullcontext():
                if not effects:
                    await ctx.astep(name, effects, "mail")

        has_checked = asyncio.Event()
        mails = asyncio.gather(mail("first"), mail("second"))
        with suppress(ValueError):
            await join(check())
        has_checked.set()
        await mails

    async def nested(ctx):
        await asyncio.gather(code(ctx))

    tq_app.finish(deploys.start(nested if is_nested else code))

    assert effects == ["mail"]


@pytest.mark.parametrize("is_returned", [False, True])
def test_a_step_that_another_overtakes_beside_an_error_is_reported(deploys, effects, warnings, is_returned):
    async def code(ctx):
        has_ended = asyncio.Event()

        async def work():
            async with AsyncExitStack() as stack:
                stack.callback(has_ended.set)
                await ctx.astep("work", effects.failing, "work")

        async def mail(name):
            await has_ended.wait()
            async with nullcontext():
                await ctx.astep(name, effects, name)

        mails = asyncio.gather(mail("first"), mail("second"))
        with suppress(ConnectionError):
            await asyncio.gather(work(), return_exceptions=is_returned)
        await mails

    deploys.start(code)

    assert effects == ["work", "first", "second"]
    assert any("step 'first' waited" in text for text in warnings("step_overtaken")) != is_returned


async def with_acquire(lock, work):
    await lock.acquire()
    try:
        await work()
    finally:
        lock.release()


async def with_generator(lock, work):
    @asynccontextmanager
    async def locked():
        async with lock:
            yield

    async with locked():
        await work()


async def with_another_error(lock, work):
    try:
        await with_generator(lock, work)
    except ConnectionError as error:
        raise RuntimeError("not booked") from error


async def with_a_subtask(lock, work):
    async with lock:
        await asyncio.gather(work())


@pytest.mark.parametrize("holding", [with_a_subtask, with_acquire, with_generator, with_another_error])
def test_the_next_holder_is_not_taken_for_a_clean_up(tq_app, deploys, effects, warnings, holding):
    async def code(ctx):
        lock = asyncio.Semaphore(1)
        await asyncio.gather(
            holding(lock, lambda: ctx.astep("a", effects.failing, "a")),
            holding(lock, lambda: ctx.astep("b", effects, "b")),
        )

    tq_app.finish(deploys.start(code))

    assert effects == ["a", "a", "b"]
    assert "step 'b' is not started in this run" in warnings("step_not_started")[0]


def test_branches_that_take_turns_through_a_queue_get_different_seats(tq_app, deploys, effects):
    async def code(ctx):
        turns, seats = asyncio.Queue(), []
        turns.put_nowait(None)

        def reserve(seat):
            effects.failing("reserve")
            return seat

        async def book(name):
            await turns.get()
            try:
                seats.append(await ctx.astep(name, reserve, len(seats)))
            finally:
                turns.put_nowait(None)

        await asyncio.gather(book("a"), book("b"))
        return seats

    assert tq_app.finish(deploys.start(code)) == [0, 1]


# Replayed waits


def test_a_replayed_wait_does_not_yield_unless_a_branch_has_saved_steps_before_it(tq_app, deploys, effects):
    async def code(ctx):
        await ctx.astep("plan", int)
        ping = asyncio.get_running_loop().call_soon(effects, "ping")
        await ctx.await_signal("go")
        ping.cancel()
        await asyncio.gather(ctx.astep("later", int))
        await ctx.asleep("second", 1)

    handle = deploys.start(code)
    deploys.wake()
    tq_app.finish(handle)

    assert effects == ["ping"]


def test_a_plain_wait_saves_no_fingerprint(tq_app, deploys):
    """If it had one, a worker of 0.6.0 would park a retry that skips the wait."""

    async def code(ctx):
        await asyncio.gather(ctx.astep("plan", int))
        await ctx.asleep("pause", 1)
        return ctx._running.steps.replay.history.rows[-1].signature

    assert tq_app.finish(deploys.start(code)) == b""


def test_a_branch_that_begins_between_two_waits_passes_its_steps_before_the_second(tq_app, deploys):
    async def code(ctx):
        copied = []

        async def copy():
            for name in "abc":
                copied.append(await ctx.astep(name, int))  # noqa: PERF401  the function reads it meanwhile

        await ctx.await_signal("go")
        branch = asyncio.create_task(copy())
        await ctx.astep("plan", int)
        await ctx.await_signal("go")
        branch.cancel()
        return len(copied)

    handle = deploys.start(code)
    for _ in range(2):
        deploys.wake()

    assert tq_app.finish(handle) == 3


# Messages


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["skipped", "cancelled"])
def test_messages_renew_the_retries_once_the_failed_step_is_given_up(tq_app, deploys, effects, is_cancelled):
    async def code(ctx):
        has_started = asyncio.Event()

        async def quote():
            effects.failing("quote")
            has_started.set()
            await asyncio.Event().wait()

        await ctx.astep("plan", int)
        if not effects:
            await ctx.astep("quote", quote)
        elif is_cancelled and "book" not in effects:
            branch = asyncio.create_task(ctx.astep("quote", quote))
            await has_started.wait()
            branch.cancel()
        await asyncio.gather(ctx.await_signal("go"))
        return await ctx.astep("book", effects.failing, "book")

    deploys.options["max_retries"] = 1
    handle = deploys.start(code)
    handle.signal("go")

    assert tq_app.finish(handle) == "book"


# The context


def test_the_members_of_a_context_can_be_listed_between_steps(tq_app, deploys):
    def code(ctx):
        ctx.step("plan", int)
        return dict(inspect.getmembers(ctx))["task_type"]

    assert tq_app.finish(deploys.start(code)) == "order"


def test_probing_for_an_idempotency_key_between_steps_finds_none(tq_app, deploys):
    def code(ctx):
        ctx.step("plan", int)
        return getattr(ctx, "idempotency_key", "none")

    assert tq_app.finish(deploys.start(code)) == "none"
