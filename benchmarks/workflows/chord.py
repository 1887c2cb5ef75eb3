"""A group with a join against a Celery chord on a Redis that syncs every write."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cache

from celery import chord

from benchmarks import celery_app
from benchmarks.harness import ROOT, Row, Target, lab
from benchmarks.peers.systems import CELERY
from benchmarks.workflows.rounds import alternate
from benchmarks.workflows.tasks import WAIT_S, WORKER_OPTIONS, serving, time_group
from lab.processes import Process, program, wait_until
from lab.servers import RedisServer

MEMBERS = 1_000
CELERY_WORKERS = CELERY.tuned["noop"]
SPEED = Target(f"group of {MEMBERS:,} with a join, speed against a Celery chord", "times", 5, 5, True)

_client_app = cache(celery_app.make_app)


@contextmanager
def celery_on_redis() -> Iterator[Callable[[int], float]]:
    """Yield `time_chord` for a new Redis whose workers are ready.

    The client has its own process, which exits without finalizers: those of its results block without Redis.
    """
    with ExitStack() as stack:
        redis = stack.enter_context(RedisServer(fsync="always"))
        command = [program("celery"), "-A", celery_app.__name__, "worker", *CELERY_WORKERS.options.split()]
        for number in range(CELERY_WORKERS.copies):
            worker = Process(
                [*command, "-n", f"worker{number}@bench"],
                log_path=redis.directory / f"worker{number}.log",
                env={celery_app.URL_VARIABLE: redis.url},
                directory=ROOT,
            )
            stack.callback(worker.kill)
        with celery_app.make_app(redis.url) as app:
            wait_until(lambda: len(app.control.ping()) == CELERY_WORKERS.copies, WAIT_S, what=worker.log_tail)
        client = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")))
        yield lambda members: client.submit(time_chord, redis.url, members).result()


def time_chord(url: str, members: int) -> float:
    """Return the seconds from building a chord to having its body's result."""
    app = _client_app(url)
    echo, body = app.tasks["echo"], app.tasks["body"]
    started_s = time.perf_counter()
    result = chord([echo.s(number) for number in range(members)], body.s()).delay().get(WAIT_S)
    elapsed_s = time.perf_counter() - started_s
    if result != list(range(members)):
        raise RuntimeError("a Celery chord returned wrong results")
    return elapsed_s


def measure(rounds: int) -> list[Row]:
    with celery_on_redis() as time_celery, lab() as running, serving(running.directory, running.address):
        time_celery(MEMBERS // 10)
        time_group(MEMBERS // 10)
        rates = alternate(
            lambda: MEMBERS / time_group(MEMBERS), lambda: MEMBERS / time_celery(MEMBERS), rounds
        )
    how = f"tq: one worker, `{WORKER_OPTIONS}`; Celery: {CELERY_WORKERS.describe()}"
    return [rates.row(SPEED, "members/s", how)]
