"""Programs that tq cannot repair without repeating another program's effect are told what to write."""

import inspect
from contextlib import suppress

import pytest

from tq import RetryLater, TaskFailed, group


def here(offset):
    """Return how a message names the line that is `offset` lines below the caller's."""
    return f"test_replay_advice.py:{inspect.stack()[1].lineno + offset}"


@pytest.fixture
def waiting_order(deploys, effects):
    def old(ctx):
        ctx.step("charge", effects, "charge")
        ctx.wait_for_signal("go")

    return deploys.start(old)


def test_one_patch_that_answers_differently_on_two_lines_is_reported(deploys, waiting_order, warnings):
    lines = here(3), here(6)

    def new(ctx):
        if not ctx.patched("late"):
            ctx.step("charge", lambda _: None, "charge")
        ctx.wait_for_signal("go")
        return ctx.patched("late")

    deploys.options = {"replay": "lenient"}
    deploys.serve(new)
    deploys.wake()

    (warning,) = warnings("patch_answers_differ")
    assert waiting_order.result() is True
    assert "ctx.patched('late') was false at {} and is true at {}".format(*lines) in warning


def test_two_independent_steps_behind_one_patch_get_own_answers_if_lenient(deploys, waiting_order, effects):
    async def new(ctx):
        if await ctx.apatched("audit"):
            await ctx.astep("audit order", effects, "audit order")
        await ctx.astep("charge", effects, "charge")
        await ctx.await_signal("go")
        if await ctx.apatched("audit"):
            await ctx.astep("audit parcel", effects, "audit parcel")

    deploys.options = {"replay": "lenient"}
    deploys.serve(new)
    deploys.wake()

    assert (waiting_order.status(), effects) == ("completed", ["charge", "audit parcel"])


def test_a_patch_in_a_loop_is_not_reported(deploys, warnings):
    def version(is_new):
        def code(ctx):
            answers = []
            for _ in range(2):
                answers.append(is_new and ctx.patched("receipt"))
                ctx.wait_for_signal("go")
            return answers

        return code

    handle = deploys.start(version(False))
    deploys.serve(version(True))
    deploys.wake()
    deploys.wake()

    assert (handle.result(), warnings()) == ([False, True], [])


def syncing(effects, *names):
    """names: those of the steps before `sync`, in its handler, and after it."""

    def code(ctx):
        if names[0]:
            ctx.step(names[0], effects, "running")
        try:
            ctx.step("sync", effects.failing, "sync")
        except ConnectionError as error:
            ctx.step(names[1], effects, "failed")
            raise RetryLater from error
        ctx.step(names[2], effects, "done")

    return code


@pytest.mark.parametrize("first", ["status", ""])
def test_a_step_that_gets_a_handlers_result_is_reported(tq_app, deploys, effects, warnings, first):
    deploys.options = {"replay": "lenient"}

    tq_app.finish(deploys.start(syncing(effects, first, "status", "status")))

    (warning,) = warnings("step_arguments_changed")
    assert ("done" not in effects, warning.endswith("give each step its own name")) == (True, True)


@pytest.mark.parametrize("first", ["status", ""])
def test_the_reason_for_parking_such_a_step_says_to_name_it(tq_app, deploys, effects, first):
    with pytest.raises(TaskFailed, match=r"the code is unchanged, at .*give each step its own name"):
        tq_app.finish(deploys.start(syncing(effects, first, "status", "status")))


def test_steps_with_their_own_names_all_run(tq_app, deploys, effects, warnings):
    tq_app.finish(deploys.start(syncing(effects, "running", "failed", "done")))

    assert (effects[-1], warnings("step_arguments_changed")) == ("done", [])


def test_a_step_in_a_finally_block_runs_once(tq_app, deploys, effects, warnings):
    def code(ctx):
        try:
            ctx.step("inspect", effects.failing, "inspect")
        finally:
            ctx.step("release deposit", effects, "release")

    tq_app.finish(deploys.start(code))

    assert (effects.count("release"), warnings("step_arguments_changed")) == (1, [])


def test_an_errors_text_that_is_read_in_a_step_may_change(tq_app, deploys, effects):
    alert = deploys.children.task(name="alert")(lambda text: effects(text))

    def sync():
        if (tries := effects.count(effects("sync"))) < 3:
            raise ConnectionError(f"failure {tries}")

    def code(ctx):
        try:
            ctx.step("sync", sync)
        except ConnectionError as error:
            ctx.call("alert", alert.s(ctx.step("error text", str, error)))
            raise

    tq_app.finish(deploys.start(code))

    assert effects == ["sync", "failure 1", "sync", "sync"]


def test_strict_stops_a_loop_whose_handler_would_skip_the_second_alert(tq_app, deploys, effects):
    alert = deploys.children.task(name="alert")(lambda item: effects(f"alert {item}"))

    def code(ctx):
        for item in "ab":
            try:
                ctx.step(f"load {item}", effects.failing, item)
            except ConnectionError as error:
                ctx.call("alert", alert.s(item))
                raise RetryLater from error

    with pytest.raises(TaskFailed, match="call 'alert' was saved for other arguments"):
        tq_app.finish(deploys.start(code))


def test_a_timestamp_in_a_step_of_its_own_name_logs_nothing_if_lenient(deploys, warnings):
    def version(now):
        return lambda ctx: [ctx.step("stamp", float, now), ctx.wait_for_signal("go")]

    deploys.options = {"replay": "lenient"}
    handle = deploys.start(version(1))
    deploys.serve(version(2))
    deploys.wake()

    assert (handle.result(), warnings()) == ([1.0, None], [])


@pytest.mark.parametrize("replay", ["lenient", "strict"])
def test_unchanged_code_with_other_arguments_is_told_the_likely_cause(deploys, warnings, replay):
    size, names = deploys.children.task(name="size")(lambda name: len(name)), ["a", "bb"]
    line = here(3)

    def code(ctx):
        ctx.call("sizes", group(map(size.s, names)))
        ctx.wait_for_signal("go")

    deploys.options = {"replay": replay}
    deploys.start(code)
    names.reverse()  # as a set's order does on another worker
    deploys.wake()

    text = deploys.cause or warnings("step_arguments_changed")[0]
    assert all(each in text for each in ("the code is unchanged", "sorted(...)"))
    assert replay == "lenient" or all(each in text for each in (line, "ctx.renamed('sizes', to='sizes')"))


def test_a_set_that_is_only_searched_logs_nothing(deploys, warnings):
    def code(ctx):
        names = ctx.step("names", set, "abc")
        ctx.wait_for_signal("go")
        return "a" in names

    handle = deploys.start(code)
    deploys.wake()

    assert (handle.result(), warnings()) == (True, [])


def test_an_error_that_parks_unchanged_code_names_its_line(deploys, effects):
    def code(ctx):
        with suppress(IndexError):
            raise effects[1]
        ctx.step("charge", effects, "charge")
        ctx.wait_for_signal("go")

    line = here(-4)
    deploys.start(code)
    effects(ConnectionError("the database is down"))
    deploys.wake()

    assert f"the code is unchanged, at {line}; the task goes on once the error stops" in deploys.cause


def test_changed_code_is_not_called_unchanged(deploys, waiting_order):
    deploys.serve(lambda ctx: None)
    deploys.wake()

    assert "returns without reaching" in deploys.cause
    assert "unchanged" not in deploys.cause
