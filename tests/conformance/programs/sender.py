"""`python -m tests.conformance.programs.sender SCENARIO` prints what the scenario observes, as JSON lines."""

import json
import os
import sys
import uuid
from datetime import UTC, datetime
from pathlib import Path

import tq
from tests.conformance.programs.tasks import Line, add, cart, checkout, fail, order, spell, total
from tests.support.waiting import wait_until


def say(event, **fields):
    print(json.dumps({"event": event, **fields}), flush=True)


def failure_of(handle):
    try:
        handle.result()
    except tq.TaskFailed as failure:
        return [failure.status, failure.cause, failure.error.partition("attempt ")[2][:1]]
    return None


def values():
    lines, at = [Line("a", 2), Line("b", 1)], datetime(2026, 1, 2, 3, 4, 5, 6000, UTC)
    receipt = checkout.send(lines, at, 2**60, b"\x01\x02").result()
    return [receipt.at == at, str(receipt.serial), sorted(receipt.skus), list(receipt.blob)]


def workflows():
    flow = add.s(1) | tq.group(add.s(more=10), add.si(100)) | total.s()
    tolerant = tq.group(add.s(1), fail.s(True), return_exceptions=True).send().result()
    many = [handle.result() for handle in add.send_many([(1,), (2,)])]
    return [flow.send().result(), tolerant[0], tolerant[1].status, many]


def failures():
    retried = fail.send(False)
    seen = [failure_of(fail.send(True)), failure_of(retried)]
    retried.retry()
    return [*seen, failure_of(retried)[0]]


def streams():
    return ["restarted" if isinstance(item, tq.Restarted) else item for item in spell.send("ok").stream()]


def cancel():
    handle = order.send()
    wait_until(lambda: handle.progress().text and handle.status() == "blocked")
    progress = handle.progress()
    handle.cancel()
    return [progress.fraction, progress.text, failure_of(handle)[0]]


def error_of(ask, *arguments):
    try:
        return ask(*arguments)
    except tq.TqError as error:
        return error


def asking():
    session = cart.s(str(uuid.uuid4()))
    seen = [session.ask("add", Line("tea", count), key="first", start=True) for count in (2, 9)]
    handle = session.signal("add", Line("milk", 1), start=True)
    return [
        *seen,
        handle.ask("add", Line("jam", 3)),
        error_of(handle.ask, "add", Line("gone")).reason,
        "does not fit" in error_of(handle.ask, "add", {"count": 1}).reason,
        type(error_of(handle.ask, "leave")).__name__,
        handle.result(),
        type(error_of(handle.ask, "leave")).__name__,
        session.ask("add", Line("tea"), key="first", start=True),
    ]


def faults():
    """It sends and waits throughout the test's kill, and approves once the gate is open."""
    gate = os.environ["GATE"]
    handle, sums = order.send(gate), []
    stream = handle.stream()
    items = [next(stream)]
    say("started", task_id=handle.id)
    while not Path(gate).exists():
        sums.append(add.send(len(sums)))
        sums[-1].status()
    handle.signal("approved", "ops")
    for item in stream:
        items = [] if isinstance(item, tq.Restarted) else [*items, item]
    return [handle.result(), items, all(each.result() == n + 1 for n, each in enumerate(sums))]


if __name__ == "__main__":
    say("observed", value=globals()[sys.argv[1]]())
