"""The tasks of `test_sends`. With HOLD set, each order stops for good just before its send or its save."""

import os
import time
from pathlib import Path
from threading import Event

import tq
from tq.messages.workflows import SaveStep

app = tq.App()
call = tq.Client.call


def note(*words):
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(" ".join(words) + "\n")


def hold():
    if os.environ.get("HOLD"):
        note("held")
        Event().wait()


def call_unless_held(client, request, **options):
    if isinstance(request, SaveStep) and request.step.name == "after":
        hold()
    return call(client, request, **options)


tq.Client.call = call_unless_held


@app.task(name="mail")
def mail(label, at):
    note(label, tq.current().idempotency_key)


@app.task(name="session", unique="{label}")
def session(label):
    note(label, tq.current().receive("next", ["say"]).id)


@app.task(name="order")
def order(kind, moment):
    ctx, label, at = tq.current(), f"{kind}-{moment}", time.time()
    ctx.renamed(moment, to=moment)  # each run passes another time
    running = kind in ("handle", "running") and ctx.send("start", session.s(label))
    if moment == "before":
        hold()
    if kind == "task":
        ctx.send(moment, mail.s(label, at))
    elif kind == "group":
        ctx.send(moment, tq.group(mail.s(label, at)))
    else:
        ctx.send_signal(
            moment, running if kind == "handle" else session.s(label), "say", at, start=kind != "handle"
        )
    ctx.sleep("replay", 0.02)
