"""Send tasks as a web application does, and print a line for each: `send.py KIND HABIT PAUSE QUEUE`.

It imports nothing from `lab`, so that it runs on any release.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable

from tq import AsyncClient, Client
from tq.client.tls import client_context

SENDS_MAX = 100_000


def main(kind: str, habit: str, pause_s: str, queue: str) -> None:
    send = _celery_sender(queue) if kind == "celery" else _client_sender(kind, queue)
    # An async application's loop runs between its sends too.
    runner = asyncio.Runner()
    for _ in range(SENDS_MAX):
        if habit != "new":
            _report(send, runner)
        elif child := os.fork():
            os.waitpid(child, 0)
        else:
            _report(send, asyncio.Runner())
            os._exit(0)
        runner.run(asyncio.sleep(float(pause_s)))


def _report(send: Callable[[], object], runner: asyncio.Runner) -> None:
    began_s = time.time()
    error = ""
    try:
        if asyncio.iscoroutine(sending := send()):
            runner.run(sending)
    except Exception as failure:  # noqa: BLE001  it is the result
        error = repr(failure)
    report = {"began_s": began_s, "ended_s": time.time(), "error": error}
    print(json.dumps(report), flush=True)  # noqa: T201


def _client_sender(kind: str, queue: str) -> Callable[[], object]:
    env = os.environ
    cls = AsyncClient if kind == "async" else Client
    client = cls(env["TQ_BROKER_ADDR"], api_key=env["TQ_API_KEY"], tls=client_context(env["TQ_TLS_CA"]))
    return lambda: client.submit_task("unserved", queue=queue)


def _celery_sender(queue: str) -> Callable[[], object]:
    from celery import Celery

    url = f"tq://{os.environ['TQ_BROKER_ADDR']}"
    app = Celery(broker=url, backend=url)
    task = app.task(name="unserved", queue=queue, lazy=False)(_do_nothing)
    # Import now what each forked process would import during its first send.
    app.connection_for_write().get_transport_cls()
    _ = app.amqp, app.backend, app.AsyncResult
    return lambda: task.delay()


def _do_nothing() -> None:
    pass


if __name__ == "__main__":
    main(*sys.argv[1:])
