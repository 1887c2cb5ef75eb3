"""What counts as a step's failure, and what counts as progress."""

import asyncio
from contextlib import suppress

import pytest

from tq import Fatal, RetryLater, Snooze, TaskFailed, current
from tq.messages.workflows import DONE
from tq.model import limits


@pytest.mark.parametrize("result", [object(), bytes(limits.STEP_BYTES_MAX)], ids=["object", "large"])
@pytest.mark.parametrize("fallback", ["step", "call"])
def test_a_result_that_cannot_be_saved_starts_no_fallback(tq_app, app, effects, result, fallback):
    backup = app.task(name="backup")(lambda: effects("backup"))

    @app.task
    def notify():
        ctx = current()
        try:
            ctx.step("post", lambda: effects("post") and result)
        except Exception:  # noqa: BLE001
            ctx.step("backup", effects, "backup") if fallback == "step" else ctx.call("backup", backup.s())

    with pytest.raises(TaskFailed, match="step 'post': .*(cannot serialize|limit is)"):
        tq_app.finish(notify.send())
    assert effects == ["post"]


def test_a_task_that_ignores_such_an_error_goes_on_with_a_warning(tq_app, app, effects, warnings):
    @app.task
    def notify():
        with suppress(Exception):
            current().step("post", lambda: effects("post") and object())
        current().sleep("replay", 1)
        return current().step("next", effects, "next")

    assert (tq_app.finish(notify.send()), effects) == ("next", ["post", "next"])
    assert "step 'post' succeeded" in warnings("step_result_not_saved")[0]


@pytest.mark.parametrize("outcome", [RetryLater(), Fatal()])
def test_an_outcome_that_the_task_swallows_is_reported(tq_app, app, effects, warnings, outcome):
    @app.task
    def agent():
        with suppress(Exception):
            current().step("tool", effects.failing, "tool", outcome)

    tq_app.finish(agent.send())
    (warning,) = warnings()
    assert "step 'tool'" in warning and f"`except {type(outcome).__name__}: raise`" in warning


def test_a_snooze_on_a_saved_result_is_reported(tq_app, app, warnings):
    @app.task
    def post():
        if current().step("post", lambda: 429) == 429:
            raise Snooze(1)

    post.send()
    tq_app.drain()
    assert warnings() == []
    tq_app.advance(1)
    tq_app.drain()

    assert "step 'post'" in warnings("snooze_without_progress")[0]


@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_snooze_on_a_saved_poll_is_reported(tq_app, app, warnings, is_in_step):
    def check():
        if not current().poll_signal("go"):
            raise Snooze(1)

    app.task(name="t")(lambda: current().step("check", check) if is_in_step else check()).send()
    for _ in range(2):
        tq_app.drain()
        tq_app.advance(1)

    (warning,) = warnings()
    assert "go'" in warning and "ctx.wait_for_signal" in warning


@pytest.mark.parametrize("outcome", [RetryLater, lambda: Snooze(1)])
def test_asking_for_a_retry_while_handling_a_failure_calls_the_step_again(tq_app, app, effects, outcome):
    @app.task(max_retries=1)
    def load():
        try:
            return current().step("fetch", effects.failing, "fetch")
        except ConnectionError:
            current().step("alert", effects, "alert")
            raise outcome()  # noqa: B904

    assert (tq_app.finish(load.send()), effects) == ("fetch", ["fetch", "alert", "fetch"])


@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_retry_that_a_fallback_asks_for_keeps_the_first_failure(tq_app, app, effects, is_in_step):
    @app.task
    def pay():
        ctx = current()
        try:
            return ctx.step("primary", effects.failing, "primary")
        except ConnectionError:
            if is_in_step:
                return ctx.step("backup", effects.failing, "backup", RetryLater())
            ctx.step("backup", effects, "backup")
            try:
                return ctx.step("receipt", effects.failing, "receipt")
            except ConnectionError:
                raise RetryLater  # noqa: B904

    tq_app.finish(pay.send())
    assert effects == ["primary", "backup", *(["backup"] if is_in_step else ["receipt"] * 2)]


@pytest.mark.parametrize("kind", ["step", "sleep", "call"])
def test_steps_that_no_later_run_replays_are_not_progress(tq_app, app, warnings, kind):
    child = app.task(name="child")(lambda: None)

    @app.task(max_retries=2, replay="lenient")
    def notify():
        ctx = current()
        ctx.step("load", int)
        getattr(ctx, kind)(f"notify {ctx.attempt}", {"step": int, "sleep": 1, "call": child.s()}[kind])
        raise ConnectionError

    handle = notify.send()
    with pytest.raises(TaskFailed, match="ConnectionError"):
        tq_app.finish(handle)
    assert len(handle.info().attempts) == 3
    assert kind != "step" or "step 'notify 2'" in warnings("step_named_after_attempt")[0]


def test_steps_that_each_fail_once_are_progress_beside_such_a_step(tq_app, app, effects):
    @app.task(max_retries=1, replay="lenient")
    def five():
        ctx = current()
        ctx.step(f"notify {ctx.attempt}", int)
        ctx.step("outer", lambda: [ctx.step("inner", int) for _ in range(3)])
        return [ctx.step(name, effects.failing, name) for name in "abcde"]

    assert tq_app.finish(five.send()) == list("abcde")


@pytest.mark.parametrize("max_retries", [1, 2])
@pytest.mark.parametrize("error", [ConnectionError(), RetryLater()])
@pytest.mark.parametrize("shape", ["plain", "nested", "gathered", "caught"])
def test_a_step_that_failed_in_the_last_run_is_progress_once_saved(
    tq_app, app, effects, warnings, shape, error, max_retries
):
    pending = list("abcdef")

    def work(item):
        effects.failing(item, error)
        pending.remove(item)

    @app.task(max_retries=max_retries, replay="lenient")
    async def work_off():
        ctx = current()
        for item in list(pending):
            if shape == "nested":
                ctx.step(f"outer {item}", lambda item=item: ctx.step("work", work, item))
            elif shape == "gathered":
                await asyncio.gather(ctx.astep(f"work {item}", work, item), ctx.astep("other", int))
            else:
                try:
                    ctx.step(f"work {item}", work, item)
                except ConnectionError:
                    raise RuntimeError if shape == "caught" else error from None

    handle = work_off.send()
    tq_app.finish(handle)
    assert effects == sorted(2 * "abcdef")
    assert not warnings("step_named_after_attempt")
    assert all(step.state == DONE for step in app.client.list_steps(handle.id))


@pytest.mark.parametrize("failing", ["send", "send {attempt}"])
def test_a_step_that_keeps_failing_is_no_progress_beside_one_named_after_the_attempt(
    tq_app, app, effects, failing
):
    def send():
        effects("send")
        raise ConnectionError

    @app.task(max_retries=2, replay="lenient")
    def notify():
        ctx = current()
        ctx.step(f"notify {ctx.attempt}", int)
        ctx.step(failing.format(attempt=ctx.attempt), send)

    with pytest.raises(TaskFailed, match="ConnectionError"):
        tq_app.finish(notify.send())
    assert effects == ["send"] * 3


def test_a_task_that_has_recovered_a_step_is_not_told_that_it_is_out_of_retries(tq_app, app, effects):
    pending, told = list("abc"), []

    @app.task(max_retries=1, replay="lenient")
    def work_off():
        for item in list(pending):
            current().step(f"work {item}", effects.failing, item)
            pending.remove(item)
            told.append(current().is_out_of_retries)

    tq_app.finish(work_off.send())
    assert told == [False] * 3


def test_stop_iteration_leaves_a_step_as_it_is(tq_app, app):
    @app.task
    def exhaust():
        try:
            current().step("next", next, iter(()))
        except StopIteration:
            current().sleep("replay", 1)
            return "exhausted"

    assert tq_app.finish(exhaust.send()) == "exhausted"
