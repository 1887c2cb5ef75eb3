"""`select`, `poll_signal`, and waiting for a signal inside a step."""

import pytest

from tq import TaskFailed, current
from tq.model.limits import SELECT_SIGNALS_MAX


@pytest.mark.parametrize("is_early", [False, True])
def test_select_takes_the_oldest_signal_and_leaves_the_others(tq_app, app, is_early):
    @app.task
    def inbox():
        ctx = current()
        got = [ctx.select("next", ["user", "tool"]) for _ in range(3)]
        ctx.sleep("replay", 1)
        return got, ctx.wait_for_signal("user"), ctx.wait_for_signal("other")

    handle = inbox.send()
    for value, name in enumerate(("other", "tool", "user", "tool", "user")):
        if not is_early:
            tq_app.drain()
        handle.signal(name, value)

    assert tq_app.finish(handle) == [[["tool", 1], ["user", 2], ["tool", 3]], 4, 0]


def test_a_select_may_have_the_name_of_one_of_its_signals(tq_app, app):
    task = app.task(name="t")(lambda: [current().select("a", ["a", "b"]), current().wait_for_signal("a")])
    handle = task.send()
    handle.signal("b", 1)
    handle.signal("a", 2)

    assert tq_app.finish(handle) == [["b", 1], 2]


def test_the_timeout_of_a_select_is_saved(tq_app, app):
    @app.task
    async def patient():
        ctx = current()
        try:
            return await ctx.aselect("answer", ("yes", "no"), timeout="1h")
        except TimeoutError as error:
            await ctx.asleep("replay", "1h")
            return str(error), await ctx.await_signal("yes")

    handle = patient.send()
    tq_app.drain()
    assert handle.info().state_reason.startswith("waiting for the signal 'yes' or 'no' until")
    tq_app.advance("1h")
    handle.signal("yes", "late")

    assert tq_app.finish(handle) == ["none of the signals of 'answer' arrived within 1h", "late"]


@pytest.mark.parametrize("signals", ["user", [], [1], None, [f"s{n}" for n in range(SELECT_SIGNALS_MAX + 1)]])
def test_select_names_its_limit(tq_app, app, signals):
    handle = app.task(name="t")(lambda: current().select("next", signals)).send()

    with pytest.raises(TaskFailed, match="select 'next': signals must be a list of 1 to 100 names"):
        tq_app.finish(handle)
    assert len(handle.info().attempts) == 1


def test_a_poll_does_not_wait_and_a_replay_gets_the_same_answer(tq_app, app):
    @app.task
    def work():
        ctx = current()
        first = ctx.poll_signal("stop", "nothing")
        ctx.step("meanwhile", app.handle(ctx.task_id).signal, "stop", "now")
        ctx.sleep("replay", 1)
        return first, ctx.poll_signal("stop"), ctx.poll_signal("stop")

    assert tq_app.finish(work.send()) == ["nothing", "now", None]


def test_a_step_can_ask_for_approval(tq_app, app, effects, warnings):
    @app.task
    def agent():
        ctx = current()
        answers = [ctx.step("tool", lambda: effects(ctx.wait_for_signal("approved"))) for _ in range(2)]
        return [*answers, ctx.wait_for_signal("approved")]

    handle = agent.send()
    for value in range(3):
        tq_app.drain()
        handle.signal("approved", value)

    assert (tq_app.finish(handle), effects, warnings()) == ([0, 1, 2], [0, 1], [])


def test_only_the_signals_that_no_select_or_step_took_are_forwarded(tq_app, app):
    successor = app.task(name="successor")(lambda: [current().select("next", ["a", "b"]) for _ in range(3)])

    @app.task
    def loop():
        ctx = current()
        ctx.select("next", ["a", "b"])
        ctx.step("inside", ctx.wait_for_signal, "a")
        successor_id = ctx.step("continue", lambda: successor.send().id)
        ctx.sleep("replay", 1)
        ctx.forward_signals(successor_id)
        ctx.sleep("replay", 1)
        return successor_id

    handle = loop.send()
    for value, name in enumerate("aabab"):
        handle.signal(name, value)
    following = app.handle(tq_app.finish(handle))

    assert tq_app.finish(following) == [["b", 2], ["a", 3], ["b", 4]]
