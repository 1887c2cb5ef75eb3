"""Run the engines in alternating rounds on one PostgreSQL server, and report their rates."""

import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import cast

import psycopg

from benchmarks.harness import ROOT, median
from benchmarks.pages import replace_generated, table
from benchmarks.peers.durable.engines import DBOS, TQ, Engine
from benchmarks.peers.durable.report import PAGE, conditions
from benchmarks.peers.durable.trial import PROBE_S_MAX
from benchmarks.peers.durable.workloads import IN_FLIGHT
from benchmarks.peers.figures import format_figure
from benchmarks.peers.rounds import alternate, prepare_environment
from benchmarks.peers.transactions.workload import THREADS
from lab.processes import (
    TCP_ONLY,
    Process,
    ProcessFailed,
    broker_address,
    start_broker,
    start_worker,
    stop_on_signals,
)
from lab.servers import PostgresServer

BEGIN = "<!-- `make peers` writes the transactions' results from here to the next comment. -->"
COMPARED = (TQ, DBOS)
RATIO_GOAL = 2.0


def compare_transactions(engines: Sequence[Engine], rounds: int) -> None:
    """Print the rates. Several rounds of both engines also update the page."""
    rates: dict[Engine, list[float]] = {engine: [] for engine in engines}
    prepare_environment()
    with stop_on_signals(), PostgresServer() as server:
        for number, (label, engine) in enumerate(alternate(engines, rounds)):
            with psycopg.connect(server.url, autocommit=True) as connection:
                connection.execute(f"CREATE DATABASE trial{number}")
            rates[engine].append(_run_trial(engine, f"{server.url.rpartition('/')[0]}/trial{number}"))
            print(f"{label} {engine.name}: {rates[engine][-1]:.0f} transactions/s", file=sys.stderr)
    row = (f"One-row transactions a second, {IN_FLIGHT} in flight", *map(format_figure, rates.values()))
    figures = table(("measure", *(engine.title for engine in engines)), [row], align="--:")
    text = f"{conditions(engines, rounds)}\n\n{figures}"
    print(text)
    if len(engines) == len(COMPARED):
        ratio = median(rates[TQ]) / median(rates[DBOS])
        verdict = "meets" if ratio >= RATIO_GOAL else "misses"
        print(f"\ntq's rate is {ratio:.2f} times DBOS's, which {verdict} the target of {RATIO_GOAL:g}.")
        if rounds > 1:
            PAGE.write_text(replace_generated(PAGE.read_text(), BEGIN, text))


def _run_trial(engine: Engine, database_url: str) -> float:
    env = {"PEERS_DATABASE": database_url}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if engine is TQ:
            address = broker_address(stack.enter_context(start_broker(directory, *TCP_ONLY)))
            env["PEERS_ADDRESS"] = address
            arguments = (f"{__package__}.tq_peer:app", "--concurrency", str(THREADS))
            stack.enter_context(start_worker(directory, address, *arguments, python_path=ROOT, env=env))
        command = (sys.executable, "-m", f"{__package__}.probe", engine.name)
        with Process(command, log_path=directory / "probe.log", env=env, directory=ROOT) as probe:
            if probe.wait(PROBE_S_MAX):
                raise ProcessFailed(f"the trial of {engine.name} failed\n{probe.log_tail()}")
        return next(cast(float, line["rate"]) for line in probe.events() if "rate" in line)
