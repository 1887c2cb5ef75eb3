"""Counters whose answers say which run has given them."""

import tq

app = tq.App(replay="strict")


def count():
    ctx, total = tq.current(), 0
    while message := ctx.receive("next", {"add": int}):
        total += message.value
        message.reply([total, ctx.token])


counter = app.task(name="counter", keep_warm="1h", max_retries=0)(count)


@app.task(name="in a process", keep_warm="1h", kind="process", queue="processes")
def in_process():
    count()
