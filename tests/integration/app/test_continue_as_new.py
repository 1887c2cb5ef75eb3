"""`ctx.continue_as_new` starts a task again under its id."""

import asyncio

import pytest

from tq import App, Encryption, Restarted, TaskFailed, current
from tq.app.steps.run import replay


def test_a_task_keeps_its_id_signals_and_metadata(tq_app, app, effects):
    @app.task
    def inbox(total):
        ctx = current()
        total += ctx.step("store", effects, ctx.wait_for_signal("item"))
        if total < 6:
            ctx.continue_as_new(total=total)
        return [total, ctx.restarts, ctx.task_id, ctx.metadata]

    handle = inbox.options(metadata={"user": "7"}).send(0)
    for item in (1, 2, 3):
        handle.signal("item", item)

    assert tq_app.finish(handle) == [6, 2, handle.id, {"user": "7"}]
    assert (effects, len(tq_app.client.list_steps(handle.id))) == ([1, 2, 3], 2)


def test_compensations_lapse(tq_app, app, effects):
    undo = app.task(name="undo")(lambda round: effects(round))

    @app.task
    async def loop(round):
        await current().acompensate("undo", undo.si(round))
        if not round:
            await current().acontinue_as_new(1)
        await current().await_signal("never")

    handle = loop.send(0)
    tq_app.drain()
    handle.cancel()
    tq_app.drain()

    assert effects == [1]


def test_a_caller_and_a_chain_get_the_last_result(tq_app):
    app = App("nowhere.invalid:1", encryption=Encryption({"k": bytes(32)}))
    count = app.task(name="count")(lambda n: n if n == 3 else current().continue_as_new(n + 1))
    zero = app.task(name="zero")(lambda: 0)
    parent = app.task(name="parent")(lambda: current().call("count", zero.s() | count.s()))

    assert tq_app.finish(parent.send()) == 3


def test_a_step_in_another_branch_finishes_first(tq_app, app, effects):
    async def slow():
        await asyncio.sleep(0.02)
        effects("slow")

    @app.task
    async def loop(round):
        if not round:
            await asyncio.gather(current().astep("slow", slow), current().acontinue_as_new(1))

    tq_app.finish(loop.send(0))

    assert effects == ["slow"]


@pytest.mark.parametrize("failing_round", [None, 0, 2])
def test_a_reader_gets_the_values_of_every_round(tq_app, app, effects, failing_round):
    @app.task
    def talk(round):
        ctx = current()
        ctx.emit(f"{round} begins")
        ctx.sleep("pause", 1)
        ctx.step("speak", ctx.emit, f"{round} speaks")
        ctx.emit(f"{round} ends")
        effects.failing(str(round), times=round == failing_round)
        if round < 3:
            ctx.continue_as_new(round + 1)

    handle = talk.send(0)
    tq_app.finish(handle)
    items = list(handle.stream())
    markers = [at for at, item in enumerate(items, 1) if isinstance(item, Restarted)]

    assert len(markers) == (failing_round is not None)
    assert items[max(markers, default=0) :] == [
        f"{round} {word}" for round in range(4) for word in ("begins", "speaks", "ends")
    ]


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (lambda ctx: ctx.continue_as_new(1), "too many positional"),
        (lambda ctx: ctx.step("outer", ctx.continue_as_new), "call it outside steps"),
    ],
)
def test_a_mistaken_call_is_refused(tq_app, app, code, message):
    with pytest.raises(TaskFailed, match=message):
        tq_app.finish(app.task(name="loop")(lambda: code(current())).send())


def test_new_code_that_cannot_take_the_next_arguments_parks(tq_app):
    def serve(function):
        app = App("nowhere.invalid:1")
        task = app.task(name="loop")(function)
        tq_app.serve(app)
        return task

    def old():
        serve(lambda required: None)
        current().continue_as_new()

    with pytest.raises(TaskFailed, match="parked: this code cannot read the saved arguments"):
        tq_app.finish(serve(old).send())


def test_a_shorter_round_does_not_drop_a_received_signal(deploys):
    def version(turns):
        return lambda ctx: [*(ctx.wait_for_signal("go") for _ in range(turns)), ctx.continue_as_new()]

    deploys.options = {"replay": "lenient"}
    deploys.start(version(3))
    deploys.wake()
    deploys.serve(version(1))
    deploys.wake()

    assert "continues as new without reading the received signal 'go'" in deploys.cause


def test_half_of_the_step_limit_is_reported(tq_app, app, warnings, monkeypatch):
    monkeypatch.setattr(replay, "STEPS_MAX", 6)

    tq_app.finish(app.task(name="long")(lambda: [current().sleep("turn", 1) for _ in range(5)]).send())

    (warning,) = warnings()
    assert "3 of the 6 steps" in warning and "continue_as_new" in warning
