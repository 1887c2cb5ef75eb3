"""What happens to the other branches of a task when one of them ends it."""

import asyncio
import threading

import pytest

from tq import Fatal, TaskFailed, current
from tq.messages.workflows import AwaitStep


@pytest.fixture
def slow(effects):
    async def slow(value):
        await asyncio.sleep(0.02)
        return effects(value)

    return slow


@pytest.fixture
def flaky(app, effects):
    return app.task(name="flaky", max_retries=0)(lambda name: effects.failing(name))


def test_a_sibling_of_failed_steps_is_saved(tq_app, app, effects, slow, warnings):
    @app.task(max_retries=1)
    async def order():
        ctx = current()
        failing = [ctx.astep(name, effects.failing, name) for name in ("quote", "stock")]
        return await asyncio.gather(*failing, ctx.astep("charge", slow, "charge"))

    assert tq_app.finish(order.send()) == ["quote", "stock", "charge"]
    assert (sorted(effects), warnings()) == (["charge", "quote", "quote", "stock", "stock"], [])


def test_a_sibling_finishes_its_step_and_is_compensated_but_goes_no_further(tq_app, app, effects, slow):
    undo = app.task(name="undo")(lambda: effects("refund"))

    @app.task
    async def order():
        ctx, started = current(), asyncio.Event()

        async def charge():
            started.set()
            await slow("reserve")
            await ctx.astep("capture", effects, "capture")

        async def pay():
            await ctx.astep("charge", charge)
            await ctx.acompensate("refund", undo.si())
            await ctx.astep("ship", effects, "ship")

        async def check():
            await started.wait()
            raise Fatal("no stock")

        await asyncio.gather(pay(), check(), ctx.asleep("nap", 60))

    handle = order.send()
    tq_app.drain()

    assert (handle.status(), effects) == ("dead_letter", ["reserve", "capture", "refund"])


def test_a_task_that_returns_finishes_the_step_in_progress(tq_app, app, effects, slow, warnings):
    @app.task
    async def hasty():
        async def branch():
            await current().astep("first", slow, "first")
            await current().astep("second", effects, "second")

        background = asyncio.create_task(branch())
        await asyncio.sleep(0)
        return background.done()

    handle = hasty.send()
    tq_app.drain()

    assert (handle.status(), effects) == ("scheduled", ["first"])
    assert [step.name for step in tq_app.client.list_steps(handle.id)] == ["first"]
    assert "step 'second'" in warnings("step_not_started")[0]


def test_a_step_that_outlasts_the_timeout_is_cancelled(tq_app, app, effects, warnings):
    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            effects("cancelled")

    @app.task(timeout="300ms")
    async def hasty():
        background = asyncio.create_task(current().astep("hang", hang))
        await asyncio.sleep(0)
        return background.done()

    with pytest.raises(TaskFailed, match="a branch has yet to finish step 'hang'"):
        tq_app.finish(hasty.send())
    assert effects == ["cancelled"]
    assert "step 'hang'" in warnings("step_not_finished")[0]


def test_a_step_in_a_thread_is_saved_after_the_task_raises(tq_app, app, effects):
    retried = threading.Event()

    @app.task(max_retries=1)
    def order():
        ctx, started = current(), threading.Event()

        def charge():
            started.set()
            retried.wait(0.05)  # ends early only if the attempt is settled without this step
            return effects("charge")

        if ctx.attempt > 1:
            retried.set()
            return ctx.step("charge", charge)
        threading.Thread(target=ctx.step, args=("charge", charge)).start()
        assert started.wait(30)
        raise ConnectionError

    assert (tq_app.finish(order.send()), effects) == ("charge", ["charge"])


async def after(failure, name, function):
    """A branch that begins a step once another has failed, and that the handler lets finish."""
    await asyncio.wait([failure])
    await asyncio.gather(current().astep(name, function, name))


@pytest.mark.parametrize("times_out", [False, True])
def test_a_failed_call_is_retried_although_a_sibling_went_on(tq_app, app, effects, flaky, times_out):
    @app.task(replay="lenient")
    async def child():
        if effects("child") and effects.count("child") == 1:
            await current().await_signal("never")

    @app.task
    async def parent():
        ctx = current()
        flow = child.si() if times_out else flaky.si("child")
        call = asyncio.create_task(ctx.acall("child", flow, timeout=60))

        async def sibling():
            await ctx.astep("before", int)
            await after(call, "after", effects)

        await asyncio.create_task(sibling())
        await call

    handle = parent.send()
    with pytest.raises(TaskFailed):
        tq_app.finish(handle)
    handle.retry()

    tq_app.finish(handle)
    assert effects == ["child", "after", "child"]


def test_every_failed_call_of_a_gather_is_retried(tq_app, app, effects, flaky):
    @app.task
    async def parent():
        ctx = current()
        calls = [asyncio.create_task(ctx.acall(name, flaky.si(name))) for name in "ab"]

        async def sibling():
            await asyncio.wait(calls)
            await ctx.astep("after", int)

        await asyncio.create_task(sibling())
        return await asyncio.gather(*calls)

    handle = parent.send()
    with pytest.raises(TaskFailed):
        tq_app.finish(handle)
    handle.retry()

    assert tq_app.finish(handle) == ["a", "b"]


async def in_the_branch(call, release):
    async def branch():
        try:
            await call
        finally:
            await release()

    await asyncio.gather(branch())


async def in_the_handler(call, release):
    (error,) = await asyncio.gather(call, return_exceptions=True)
    if isinstance(error, TaskFailed):
        await release()
    raise error


async def in_a_branch_above(call, release):
    async def branch():
        try:
            await asyncio.gather(call)
        except TaskFailed:
            await release()
            raise

    await asyncio.gather(branch())


async def in_new_branches(call, release):
    try:
        await asyncio.gather(call)
    except TaskFailed:
        await asyncio.gather(release())
        raise


@pytest.mark.parametrize("handle_it", [in_the_branch, in_the_handler, in_a_branch_above, in_new_branches])
def test_a_failed_call_that_was_handled_stays_final(tq_app, app, effects, flaky, handle_it):
    @app.task
    async def parent():
        ctx = current()
        await ctx.astep("hold", int)
        await handle_it(ctx.acall("child", flaky.si("child")), lambda: ctx.astep("undo", effects, "undo"))

    handle = parent.send()
    for _ in range(2):
        with pytest.raises(TaskFailed, match="ConnectionError"):
            tq_app.finish(handle)
        handle.retry()

    assert effects == ["child", "undo"]


@pytest.mark.parametrize("siblings", [0, 1])
def test_an_uncaught_call_is_reported_only_beside_other_branches(tq_app, app, flaky, monkeypatch, siblings):
    reports = []

    @app.task
    async def parent():
        ctx, call = current(), type(app.async_client).call

        async def noting_reports(client, request, **options):
            if isinstance(request, AwaitStep) and request.is_uncaught:
                reports.append(request)
            return await call(client, request, **options)

        if ctx._running.delivery.saved_steps:
            monkeypatch.setattr(type(app.async_client), "call", noting_reports)
        await asyncio.gather(ctx.acall("a", flaky.si("a")), *(ctx.astep("b", int) for _ in range(siblings)))

    with pytest.raises(TaskFailed, match="ConnectionError"):
        tq_app.finish(parent.send())
    assert len(reports) == siblings


@pytest.mark.parametrize("error", [Fatal("declined"), ValueError("declined")])
def test_a_failure_gives_its_error_once_before_the_traceback(tq_app, app, effects, error):
    handle = app.task(name="t", max_retries=0)(lambda: effects.failing("t", error)).send()

    with pytest.raises(TaskFailed) as failed:
        tq_app.finish(handle)
    summary, _, frames = str(failed.value).partition("Traceback")
    assert (summary.count("declined"), summary.count("fatal: "), "declined" in frames) == (1, 0, True)


def test_a_task_that_returns_after_gather_swallowed_its_wait_is_warned_about(app, tq_app, warnings):
    @app.task
    async def impatient():
        return await asyncio.gather(current().asleep("pause", 1), return_exceptions=True)

    assert tq_app.finish(impatient.send()) == [None]
    (warning,) = warnings()
    assert "sleep 'pause'" in str(warning) and "return_exceptions=True" in str(warning)
