"""A durable function that has completed is freed at once, and code that outlives it learns of its end."""

import gc
import weakref

import pytest

import tq
from tq.app.control import Stopped

app = tq.App()
runs = []


def note_run():
    ctx = tq.current()
    runs.append((ctx, weakref.ref(ctx._running.steps.replay)))


@app.task
def blocking():
    tq.current().step("note", note_run)


@app.task
async def coroutine():
    await tq.current().astep("note", note_run)


@pytest.mark.parametrize("task", [blocking, coroutine], ids=["blocking", "async"])
def test_the_steps_are_freed_without_the_collector_and_later_calls_are_refused(tq_app, task):
    gc.disable()
    try:
        tq_app.finish(task.send())
        ctx, replay = runs.pop()
        assert replay() is None
    finally:
        gc.enable()

    with pytest.raises(tq.Fatal):
        _ = ctx.idempotency_key
    with pytest.raises(Stopped, match="the task has ended"):
        ctx.step("late", pytest.fail)
    with pytest.raises(RuntimeError, match="the task has ended"):
        ctx.emit("late")
