"""The Celery application of the Celery benchmarks. Its workers find their broker in BENCH_CELERY_URL."""

import os
import threading
from pathlib import Path
from typing import Any

from celery import Celery

from benchmarks.harness import ROOT
from lab.processes import Process, program

URL_VARIABLE, EARLY_ACK_VARIABLE = "BENCH_CELERY_URL", "BENCH_CELERY_EARLY_ACK"
MEMBER_S = 0.02
WORKERS = {
    "prefork": ("celery", "-A", __name__, "worker", "-c", "2", "--without-mingle", "--without-gossip"),
    "threads": ("celery", "-A", __name__, "worker", "-P", "threads", "-c", "4"),
    "tq-worker": ("tq-worker", f"{__name__}:app", "--concurrency", "2"),
    "tq-worker --kind thread": ("tq-worker", f"{__name__}:app", "--kind", "thread", "--concurrency", "32"),
}


def make_app(url: str) -> Any:
    app = Celery("bench", broker=url, backend=url, set_as_current=False)
    app.conf.task_acks_late = not os.environ.get(EARLY_ACK_VARIABLE)

    @app.task(name="echo", shared=False)
    def echo(number: int) -> int:
        return number

    @app.task(name="member", shared=False)
    def member(number: int) -> int:
        threading.Event().wait(MEMBER_S)
        return number

    @app.task(name="body", shared=False)
    def body(numbers: list[int]) -> list[int]:
        return numbers

    return app


def start_worker(kind: str, url: str, log_path: Path) -> Process:
    name, *arguments = WORKERS[kind]
    if name == "celery":
        arguments += ["-n", f"{log_path.stem}@bench"]
    return Process([program(name), *arguments], log_path=log_path, env={URL_VARIABLE: url}, directory=ROOT)


if URL_VARIABLE in os.environ:
    app = make_app(os.environ[URL_VARIABLE])
