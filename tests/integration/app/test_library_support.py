"""What a library needs to run its own code in a durable task."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

import tq
from tq.app.steps.concurrency import sequencer


def test_only_a_sent_task_is_in_a_task(tq_app):
    check = tq.App().task(lambda: tq.in_task(), name="check")

    assert (tq.in_task(), check(), tq_app.finish(check.send())) == (False, False, True)


def test_the_prefix_names_the_enclosing_step(tq_app):
    @tq.App().task
    def prefixes():
        ctx = tq.current()
        return [ctx.step_prefix, *(ctx.step("outer", lambda: ctx.step_prefix) for _ in range(2))]

    assert tq_app.finish(prefixes.send()) == ["", "outer/", "outer#2/"]


@pytest.mark.parametrize("error", [KeyError("k"), ExceptionGroup("all failed", [KeyError("k")])])
def test_an_error_marked_as_fatal_is_not_retried(tq_app, error):
    @tq.App().task
    def fail():
        raise tq.if_uncaught(error, tq.Fatal("hopeless"))

    handle = fail.send()
    tq_app.drain()

    assert handle.status() == "dead_letter" and "hopeless" in handle.info().error


@pytest.mark.parametrize(("options", "waited"), [({}, 600), ({"no_retry_on": KeyError}, 0)])
def test_a_marked_delay_applies_if_the_task_retries_the_error(tq_app, options, waited):
    @tq.App().task(max_retries=1, **options)
    def fail():
        raise tq.if_uncaught(KeyError("k"), tq.RetryLater(after="10m"))

    start = tq_app.now
    with pytest.raises(tq.TaskFailed, match="KeyError"):
        tq_app.finish(fail.send())
    assert tq_app.now - start == timedelta(seconds=waited)


def test_only_fatal_and_retry_later_can_be_marked():
    with pytest.raises(tq.BadRequest, match="must be a Fatal or a RetryLater"):
        tq.if_uncaught(KeyError(), tq.Fatal)


def send_beside_a_wait(block):
    async def branch():
        with tq.current().keep_running():
            await block(tq.current())

    @tq.App().task
    async def both():
        await asyncio.gather(branch(), tq.current().await_signal("other"))

    return both.send()


def test_a_busy_branch_gets_as_far_as_its_own_wait(tq_app, monkeypatch):
    monkeypatch.setattr(sequencer, "BUSY_SECONDS_MAX", 3_600)
    done = []

    async def block(ctx):
        for number in range(3):
            await asyncio.sleep(0.02)
            await ctx.astep("work", done.append, number)
        await ctx.await_signal("own")

    handle = send_beside_a_wait(block)
    tq_app.drain()

    assert (handle.status(), done) == ("blocked", [0, 1, 2])


def test_a_busy_branch_that_does_nothing_lets_the_run_end(tq_app, monkeypatch):
    monkeypatch.setattr(sequencer, "BUSY_SECONDS_MAX", 0.05)

    handle = send_beside_a_wait(lambda ctx: asyncio.Event().wait())
    tq_app.drain()

    assert handle.status() == "blocked"


@pytest.mark.parametrize("outcome", [ValueError("wrapped"), tq.RetryLater(), tq.Snooze(1)], ids=repr)
@pytest.mark.parametrize("place", ["task", "outer step", "after the block"])
def test_a_result_that_cannot_be_saved_is_final_whatever_leaves_the_task(tq_app, outcome, place):
    calls = []

    def library():
        try:
            tq.current().step("work", lambda: calls.append(1) or object())
        except tq.TqError:
            if place != "after the block":
                raise outcome from None
        raise outcome

    task = tq.App().task(
        lambda: tq.current().step("outer", library) if place == "outer step" else library(), name="t"
    )

    with pytest.raises(tq.TaskFailed, match="step '.*work': cannot serialize"):
        tq_app.finish(task.send())
    assert calls == [1]


def test_an_error_long_after_a_result_that_was_not_saved_is_retried(tq_app):
    calls = []

    @tq.App().task
    def careless():
        ctx = tq.current()
        with suppress(tq.TqError):
            ctx.step("work", lambda: calls.append(1) or object())
        ctx.step("next", int)
        return 1 / (ctx.attempt - 1)

    assert (tq_app.finish(careless.send()), calls) == (1, [1])


def test_a_deploy_may_add_and_remove_optional_steps_and_sees_what_is_saved(tq_app):
    calls = []

    def deploy(optional):
        app = tq.App(replay="strict")

        @app.task(name="t")
        async def task():
            ctx = tq.current()
            saved = await ctx.asaved_steps()
            with ctx.optional_steps():
                await ctx.astep(optional, calls.append, optional)
            for _ in range(2):
                await ctx.astep("outer", lambda: ctx.astep("inner", int))
            await ctx.asleep("pause", 1)
            return saved

        tq_app.serve(app)
        return task

    handle = deploy("old").send()
    tq_app.drain()
    deploy("new")

    assert (tq_app.finish(handle), calls) == (["old", "outer", "outer", "pause"], ["old", "new"])


def test_steps_that_were_saved_in_one_millisecond_are_listed_in_order(tq_app):
    @tq.App().task
    async def task():
        ctx = tq.current()
        saved = await ctx.asaved_steps()
        await ctx.astep("alone", int)
        await asyncio.gather(*(ctx.astep(name, asyncio.sleep, 0) for name in "ab"))
        await ctx.asleep("pause", 1)
        return saved

    assert tq_app.finish(task.send())[:3] == ["alone", "a", "b"]
