"""Send tasks as a web application does, and print a line for each: `send.py KIND HABIT PAUSE QUEUE`.

After SIGTERM, it finishes its call and exits. It imports nothing from `lab`, so that it runs on any release.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from http.client import HTTPException, HTTPSConnection
from itertools import cycle, islice
from threading import Thread

from tq import AsyncClient, Client
from tq.client.tls import client_context

SENDS_MAX = 100_000
CROWD = 50
REST_TIMEOUT_S = 60


def main(kind: str, habit: str, pause_s: str, queue: str) -> None:
    others = {"celery": _celery_sender, "rest": _rest_sender}
    make_sender = others.get(kind, partial(_client_sender, kind))
    senders = [make_sender(queue) for _ in range(CROWD if habit == "crowd" else 1)]
    # An async application's loop runs between its sends too.
    runner = asyncio.Runner()
    stopping = asyncio.Event()
    runner.get_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    stopped = runner.get_loop().create_task(stopping.wait())
    for send in islice(cycle(senders), SENDS_MAX):
        if habit == "crowd":
            Thread(target=_report, args=(send, runner)).start()
        elif habit != "new":
            _report(send, runner)
        elif child := os.fork():
            os.waitpid(child, 0)
        else:
            _report(send, asyncio.Runner())
            os._exit(0)
        runner.run(asyncio.wait([stopped], timeout=float(pause_s)))
        if stopped.done():
            return


def _report(send: Callable[[], object], runner: asyncio.Runner) -> None:
    began_s = time.time()
    error = ""
    task_id = ""
    try:
        sent = send()
        task_id = str(runner.run(sent) if asyncio.iscoroutine(sent) else sent)
    except Exception as failure:  # noqa: BLE001  it is the result
        error = repr(failure)
    report = {"began_s": began_s, "ended_s": time.time(), "error": error, "task_id": task_id}
    os.write(sys.stdout.fileno(), f"{json.dumps(report)}\n".encode())


def _client_sender(kind: str, queue: str) -> Callable[[], object]:
    env = os.environ
    cls = AsyncClient if kind == "async" else Client
    client = cls(env["TQ_BROKER_ADDR"], api_key=env["TQ_API_KEY"], tls=client_context(env["TQ_TLS_CA"]))
    return lambda: client.submit_task("unserved", queue=queue)


def _rest_sender(queue: str) -> Callable[[], object]:
    """Call the second listed node. A failed call is not repeated."""
    env = os.environ
    host, _ = env["TQ_BROKER_ADDR"].split(",")[1].split(":")
    connection = HTTPSConnection(host, 8080, timeout=REST_TIMEOUT_S, context=client_context(env["TQ_TLS_CA"]))
    headers = {"Authorization": f"Bearer {env['TQ_API_KEY']}", "Content-Type": "application/json"}
    body = json.dumps({"task_type": "unserved", "queue": queue})

    def send() -> object:
        try:
            connection.request("POST", "/api/v1/tasks", body, headers)
            answer = json.load(connection.getresponse())
        except OSError, HTTPException:
            connection.close()
            raise
        if "task_id" not in answer:
            raise HTTPException(answer)
        return answer["task_id"]

    return send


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
