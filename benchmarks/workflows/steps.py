"""Durable steps per second against DBOS on a PostgreSQL that syncs every commit."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager

from benchmarks.harness import Row, Target, lab
from benchmarks.peers.systems import CORES
from benchmarks.workflows import dbos_peer
from benchmarks.workflows.rounds import alternate
from benchmarks.workflows.tasks import (
    STEPS,
    WAIT_S,
    WORKER_OPTIONS,
    WORKFLOWS,
    RunWorkflows,
    run_on_tq,
    serving,
    steps_per_second,
)
from lab.servers import PostgresServer

WARM_UP_STEPS = 2
DBOS_PROCESSES = min(CORES, 4)
DBOS_CONNECTIONS = 20
"""Per process. With DBOS_PROCESSES it stays below PostgreSQL's default limit of 100."""
RATE = Target(f"steps of {WORKFLOWS} concurrent workflows, rate against DBOS", "times", 3, 3, True)


@contextmanager
def dbos_on_postgres() -> Iterator[RunWorkflows]:
    with ExitStack() as stack:
        postgres = stack.enter_context(PostgresServer())
        shares = {}
        for number in range(DBOS_PROCESSES):
            process = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
            process.submit(dbos_peer.launch, postgres.url, f"executor{number}", DBOS_CONNECTIONS).result()
            stack.callback(process.submit, dbos_peer.stop)
            shares[process] = len(range(number, WORKFLOWS, DBOS_PROCESSES))

        def run(steps: int) -> list[int]:
            parts = [process.submit(dbos_peer.run, share, steps) for process, share in shares.items()]
            return [result for part in parts for result in part.result(WAIT_S)]

        yield run


def measure(rounds: int) -> list[Row]:
    with dbos_on_postgres() as run_on_dbos, lab() as running, serving(running.directory, running.address):
        for run in (run_on_dbos, run_on_tq):
            steps_per_second(run, WARM_UP_STEPS)
        rates = alternate(lambda: steps_per_second(run_on_tq), lambda: steps_per_second(run_on_dbos), rounds)
    how = (
        f"{STEPS} steps each; tq: one worker, `{WORKER_OPTIONS}`; "
        f"DBOS: {DBOS_PROCESSES} processes with {DBOS_CONNECTIONS} connections each, no queue"
    )
    return [rates.row(RATE, "steps/s", how)]
