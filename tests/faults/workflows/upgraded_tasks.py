"""Durable tasks for workers of any release. Each effect is a line in a file that is named after its task."""

import asyncio
import os
from pathlib import Path

from tq import App, current

app = App(os.environ["TQ_BROKER_ADDR"])


def record(text, task_id=None):
    with Path(task_id or current().task_id).open("a") as file:
        file.write(f"{text}\n")
    return text


@app.task(name="child")
def child(parent_id):
    return record(f"child got {current().wait_for_signal('go')}", parent_id)


@app.task(name="sequence")
def sequence():
    ctx = current()
    got = [ctx.step("first", record, "first")]
    got += [ctx.wait_for_signal("go", timeout=3_600), ctx.step("second", record, "second")]
    return [*got, ctx.wait_for_signal("note"), ctx.wait_for_signal("note")]


@app.task(name="parent")
def parent():
    ctx = current()
    ctx.sleep("pause", 0.001)
    return ctx.step("after", record, f"after {ctx.call('child', child.s(ctx.task_id))}")


@app.task(name="race")
async def race():
    ctx, got = current(), []
    while "bye" not in got:
        waits = [asyncio.create_task(ctx.await_signal(name)) for name in ("user", "tool")]
        done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for each in pending:
            each.cancel()
        got.append(await ctx.astep("winner", done.pop().result))
    return got


@app.task(name="release")
def release(task_id):
    record("release", task_id)


@app.task(name="stream")
def stream():
    """The second turn repeats the values of the first."""
    ctx = current()

    def answer():
        ctx.emit("inside")
        ctx.emit("same")
        return record("answer")

    ctx.step("book", record, "book")
    ctx.compensate("release", release.si(ctx.task_id))
    for _ in range(2):
        ctx.emit("same")
        ctx.step("answer", answer)
        ctx.emit("outside")
        ctx.emit(ctx.wait_for_signal("go"))
