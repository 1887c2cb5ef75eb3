"""Celery on tq against Celery's prefork worker on a Redis that syncs every write.

    python -m benchmarks.celery_speed

Each trial starts a server, sends no-op tasks with `delay()`, then starts a worker that stores their results.
The drain rate runs from the first result to the last, so it leaves out the worker's start.
"""

import argparse
import os
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.celery_app import EARLY_ACK_VARIABLE, make_app, start_worker
from benchmarks.harness import HEADER, Row, Target, lab, median, memory_of
from lab.processes import stop_on_signals, wait_until
from lab.servers import RedisServer
from tq import Client, Task

BASELINE = ("Redis", "prefork")
STOCK, THREADS = ("tq", "prefork"), ("tq", "tq-worker --kind thread")
ETA_TASKS = 100_000
WAIT_S = 120.0
POLL_S = 0.05

STOCK_DRAIN = Target("Celery's prefork worker, drain rate against Redis", "times", 1.5, 1.5, True)
THREAD_DRAIN = Target("`tq-worker --kind thread`, drain rate against Redis", "times", 4, 4, True)
DELAY = Target("`delay()`, rate against Redis", "times", 0.8, 0.8, True)
ETA_MEMORY = Target(f"Celery worker's growth with {ETA_TASKS:,} ETA tasks", "MB", 5, 1, False)


class Trial(NamedTuple):
    """Rates per second, and CPU microseconds per task."""

    delay_rate: float
    drain_rate: float
    producer_us: float
    worker_us: float
    server_us: float


def cpu_seconds(pid: int) -> float:
    process = psutil.Process(pid)
    return sum(sum(each.cpu_times()[:2]) for each in (process, *process.children(recursive=True)))


def run_trial(server: str, kind: str, count: int) -> Trial:
    with ExitStack() as stack:
        if server == "Redis":
            redis = stack.enter_context(RedisServer(fsync="always"))
            url, server_pid, directory = redis.url, redis.pid, Path(redis.directory)
        else:
            running = stack.enter_context(lab())
            url, server_pid, directory = f"tq://{running.address}", running.broker.pid, running.directory
        app = stack.enter_context(make_app(url))
        echo = app.tasks["echo"]
        task_ids = [echo.delay(0).id]
        server_s, producer_s, started_s = cpu_seconds(server_pid), time.process_time(), time.perf_counter()
        results = [echo.delay(number) for number in range(1, count + 1)]
        delay_s, producer_s = time.perf_counter() - started_s, time.process_time() - producer_s
        task_ids += [result.id for result in results]
        del results  # on Redis, each is subscribed to its result

        def is_done(task_id: str) -> bool:
            return bool(app.backend.get_state(task_id) == "SUCCESS")

        worker = stack.enter_context(start_worker(kind, url, directory / "worker.log"))
        wait_until(lambda: is_done(task_ids[0]), WAIT_S, what=worker.log_tail, every=POLL_S / 5)
        worker_s = cpu_seconds(worker.pid)
        wait_until(lambda: is_done(task_ids[-1]), WAIT_S, what=worker.log_tail, every=POLL_S)
        worker_s, server_s = cpu_seconds(worker.pid) - worker_s, cpu_seconds(server_pid) - server_s
        found = dict(app.backend.get_many(set(task_ids), timeout=WAIT_S, interval=POLL_S))
    if [found[task_id]["result"] for task_id in task_ids] != list(range(count + 1)):
        raise RuntimeError(f"{kind} on {server} returned wrong results")
    ends = [datetime.fromisoformat(meta["date_done"]) for meta in found.values()]
    drain_s = (max(ends) - min(ends)).total_seconds()
    return Trial(
        count / delay_s, count / drain_s, *(s / count * 1e6 for s in (producer_s, worker_s, server_s))
    )


def eta_growth_mb() -> float:
    with lab() as running, Client(running.address) as client:
        url = f"tq://{running.address}"
        with make_app(url) as app, start_worker("prefork", url, running.directory / "worker.log") as worker:
            echo = app.tasks["echo"]
            echo.delay(0).get(WAIT_S)
            before = memory_of(worker).resident
            # Copies of a real message, because 100,000 calls of apply_async take minutes.
            payload = client.get_task(echo.apply_async((0,), countdown=3600).id, with_payload=True).payload
            client.submit_tasks(
                Task("echo", payload or b"", queue="celery", delay=3600) for _ in range(ETA_TASKS)
            )
            echo.delay(0).get(WAIT_S)
            if client.stats().scheduled_count <= ETA_TASKS:
                raise RuntimeError("the broker does not hold the ETA tasks")
            return memory_of(worker).resident - before


def measure(count: int = 2000, rounds: int = 3) -> list[Row]:
    trials: dict[tuple[str, str], list[Trial]] = defaultdict(list)
    for _ in range(rounds):
        for setup in (BASELINE, STOCK, THREADS):
            trials[setup].append(trial := run_trial(*setup, count))
            figures = ", ".join(f"{name} {value:,.0f}" for name, value in trial._asdict().items())
            print(f"{setup[1]} on {setup[0]}: {figures}", file=sys.stderr, flush=True)

    def ratio(target: Target, setup: tuple[str, str], figure: str) -> Row:
        ours, theirs = (median([getattr(each, figure) for each in trials[key]]) for key in (setup, BASELINE))
        how = f"{ours:,.0f} against {theirs:,.0f} a second; {count:,} tasks with results, median of {rounds}"
        return Row(target, ours / theirs, how)

    return [
        ratio(STOCK_DRAIN, STOCK, "drain_rate"),
        ratio(THREAD_DRAIN, THREADS, "drain_rate"),
        ratio(DELAY, STOCK, "delay_rate"),
        Row(ETA_MEMORY, eta_growth_mb(), "RSS of the prefork worker's main process"),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--early-ack", action="store_true", help="use Celery's default instead of acks_late")
    options = parser.parse_args()
    if options.early_ack:
        os.environ[EARLY_ACK_VARIABLE] = "1"
    with stop_on_signals():
        print("\n".join([HEADER, *(row.markdown() for row in measure(options.tasks, options.rounds))]))


if __name__ == "__main__":
    main()
