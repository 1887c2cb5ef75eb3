"""Rows inserted per second by batches of 100, against single tasks with the same slots. Exits 1 on a miss.

One broker, one worker and a PostgreSQL that syncs every commit serve both sides in turn. Each round fills a
paused queue, then times it from the resume until the broker has every result, and counts the rows.
"""

import argparse
import sys
import time
from collections import Counter, defaultdict
from functools import partial
from typing import Any

import psycopg

from benchmarks.batches.tasks import SIZE, SLOTS, TABLE, URL_VARIABLE, insert_many, insert_one
from benchmarks.harness import HEADER, ROOT, Lab, Row, Target, cpu_seconds_of, lab
from benchmarks.workflows.rounds import alternate
from lab.processes import Process, start_worker, stop_on_signals, wait_until
from lab.servers import PostgresServer
from tq import Client
from tq.app.tasks.function import TaskFunction
from tq.model.task import DEFAULT_QUEUE

AnyTask = TaskFunction[Any, Any, Any]

RATE = Target(f"rows inserted by batches of {SIZE}, rate against single tasks", "times", 5, 5, True)
ROUNDS = 5
SUBMIT_TASKS = 1_000
POLL_S = 0.01
WAIT_S = 100
BODY = "x" * 100


class Bench:
    def __init__(self, running: Lab, worker: Process, client: Client, database: psycopg.Connection) -> None:
        self._processes = {"broker": running.broker, "worker": worker}
        self._client = client
        self._database = database
        self._rows: Counter[str] = Counter()
        self._cpu_s: defaultdict[tuple[str, str], float] = defaultdict(float)

    def rows_per_second(self, task: AnyTask, count: int) -> float:
        client = self._client
        self._database.execute("TRUNCATE events")
        client.pause_queue(DEFAULT_QUEUE)
        for first in range(0, count, SUBMIT_TASKS):
            client.submit_tasks([task.prepare((n, BODY)).task for n in range(first, first + SUBMIT_TASKS)])
        total = client.stats().completed_count + count
        before = {name: cpu_seconds_of(each) for name, each in self._processes.items()}
        start = time.perf_counter()
        client.resume_queue(DEFAULT_QUEUE)
        wait_until(
            lambda: client.stats().completed_count >= total, WAIT_S, what=lambda: "the results", every=POLL_S
        )
        seconds = time.perf_counter() - start
        for name, each in self._processes.items():
            self._cpu_s[task.name, name] += cpu_seconds_of(each) - before[name]
        self._rows[task.name] += count
        if (found := self._database.execute("SELECT count(*) FROM events").fetchone()) != (count,):
            raise RuntimeError(f"{task.name} inserted {found} of {count} rows")
        return count / seconds

    def describe_cpu(self) -> str:
        return ", ".join(
            f"{name} CPU per row {self._cpu_us(insert_many, name):.0f}"
            f" against {self._cpu_us(insert_one, name):.0f} µs"
            for name in self._processes
        )

    def _cpu_us(self, task: AnyTask, process: str) -> float:
        return self._cpu_s[task.name, process] / self._rows[task.name] * 1e6


def measure(*, quick: bool) -> Row:
    singles, items, rounds = (2_000, 10_000, 1) if quick else (6_000, 40_000, ROUNDS)
    with (
        PostgresServer() as postgres,
        psycopg.connect(postgres.url, autocommit=True) as database,
        lab() as running,
        Client(running.address) as client,
        start_worker(
            running.directory,
            running.address,
            *("benchmarks.batches.tasks:app", "--concurrency", str(SLOTS)),
            python_path=ROOT,
            env={URL_VARIABLE: postgres.url},
        ) as worker,
    ):
        database.execute(TABLE)
        for task in (insert_one, insert_many):
            Bench(running, worker, client, database).rows_per_second(task, SUBMIT_TASKS)  # warm-up
        bench = Bench(running, worker, client, database)
        rate = bench.rows_per_second
        rates = alternate(partial(rate, insert_many, items), partial(rate, insert_one, singles), rounds)
    how = (
        f"{items:,} and {singles:,} rows a round, {SLOTS} slots, COPY against INSERT; {bench.describe_cpu()}"
    )
    return rates.row(RATE, "rows/s", how)


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks.batches", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="smaller sizes: a look, not a figure to quote")
    arguments = parser.parse_args()
    with stop_on_signals():
        row = measure(quick=arguments.quick)
    print(HEADER, row.markdown(), sep="\n")
    return int(row.verdict == "MISS")


if __name__ == "__main__":
    sys.exit(main())
