"""Kill the leader of three nodes, and the workers, while they run five-step workflows.

    python -m benchmarks.workflows.faults --workflows 1000

It runs that many tasks with three steps, a call and a sleep or signal, and as many five-task chains with a
group. It fails unless every result is right and no step or member ran again after its result was saved.
"""

import argparse
import random
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from typing import NamedTuple

from benchmarks.cluster_lab import ClusterLab, cluster_lab
from benchmarks.harness import ROOT
from benchmarks.kills import Killer
from benchmarks.workflows import fault_tasks
from benchmarks.workflows.connection import connected
from benchmarks.workflows.fault_tasks import JOURNAL_VARIABLE, extend, join, with_signal, with_sleep
from benchmarks.workflows.journal import RAN, SAVED, Journal, Run, find_repeats
from lab.processes import Process, start_worker, stop_on_signals, wait_until
from tq import Handle, TaskFailed, Workflow, group

WORKERS = (("auto", 8), ("thread", 8), ("process", 2))
"""Executor and concurrency."""
KINDS = ("sleep", "chain", "signal", "chain")
RESULT_STEPS = {"sleep": "abce", "signal": "abcde", "chain": "abacde"}
"""The steps whose runs a workflow returns. Both members of a chain's group pass on the run of `a`."""
RUNS_PER_WORKFLOW_MIN = 4
WAIT_S = 120.0
POLL_S = 0.02


class Report(NamedTuple):
    """saved, unsaved: runs whose result was saved, and those that a fault cut off and another replaced."""

    violations: list[str]
    kills: Counter[str]
    saved: int
    unsaved: int


def kind_of(number: int) -> str:
    return KINDS[number % len(KINDS)]


def build(number: int) -> Workflow[list[str]]:
    if kind_of(number) != "chain":
        return with_sleep.s(number) if kind_of(number) == "sleep" else with_signal.s(number)
    branches = group(extend.s(number, "b"), extend.s(number, "c"))
    return extend.s([], number, "a") | branches | join.s(number, "d") | extend.s(number, "e")


class Sender:
    """Sends workflows in waves. A wave is signalled when the next starts, so most tasks wait for it."""

    def __init__(self) -> None:
        self.handles: list[Handle[list[str]]] = []
        self._signalled = 0

    def send_wave(self, numbers: range) -> None:
        self.send_signals()
        self.handles += [build(number).send() for number in numbers]

    def send_signals(self) -> None:
        for number in range(self._signalled, len(self.handles)):
            if kind_of(number) == "signal":
                self.handles[number].signal("d", str(Run(number, "d", 0, 0)))
        self._signalled = len(self.handles)


def run(count: int, kills: int, seed: int) -> Report:
    """Send one wave of workflows per kill, and kill at a random point of its progress."""
    rng, sender, total = random.Random(seed), Sender(), 2 * count
    with ExitStack() as stack:
        running = stack.enter_context(cluster_lab())
        stack.enter_context(connected(fault_tasks.app, running.addresses))
        journal = Journal(running.directory / "journal")
        journal.path.touch()
        start = partial(_start_worker, running, journal)
        killer = stack.enter_context(closing(Killer(running.brokers, start, len(WORKERS))))
        background = stack.enter_context(ThreadPoolExecutor(1))
        for wave in range(kills):
            for worker in killer.workers:
                worker.wait_for_event("ready")
            numbers = range(total * wave // kills, total * (wave + 1) // kills)
            runs = journal.count(RAN) + rng.randint(1, len(numbers) * RUNS_PER_WORKFLOW_MIN // 2)
            sending = background.submit(sender.send_wave, numbers)
            _wait_for_runs(journal, runs)
            killer.kill_next()
            sending.result()
        sender.send_signals()
        violations = _check_results(sender.handles, journal)
        ran, saved = set(journal.read(RAN)), set(journal.read(SAVED))
    return Report(violations + find_repeats(ran, saved), killer.kills, len(saved), len(ran - saved))


def _start_worker(running: ClusterLab, journal: Journal, number: int) -> Process:
    kind, concurrency = WORKERS[number]
    arguments = (f"{fault_tasks.__name__}:app", "--kind", kind, "--concurrency", str(concurrency))
    env = {JOURNAL_VARIABLE: str(journal.path)}
    return start_worker(
        running.directory, running.addresses, *arguments, name=kind, python_path=ROOT, env=env
    )


def _wait_for_runs(journal: Journal, runs: int) -> None:
    def describe() -> str:
        return f"only {journal.count(RAN):,} of {runs:,} steps have started"

    wait_until(lambda: journal.count(RAN) >= runs, WAIT_S, what=describe, every=POLL_S)


def _check_results(handles: list[Handle[list[str]]], journal: Journal) -> list[str]:
    """Wait for each workflow, record the runs in its result as saved, and return the violations."""
    violations, deadline = [], time.monotonic() + WAIT_S
    for number, handle in enumerate(handles):
        kind = kind_of(number)
        try:
            runs = [Run.parse(text) for text in handle.result(max(deadline - time.monotonic(), POLL_S))]
        except (TaskFailed, TimeoutError) as error:
            violations.append(f"workflow {number} ({kind}) has no result: {error}")
            continue
        if [(run.workflow, run.step) for run in runs] != [(number, step) for step in RESULT_STEPS[kind]]:
            violations.append(f"workflow {number} ({kind}) returned {runs}")
        for run in runs:
            if (kind, run.step) != ("signal", "d"):
                journal.append(SAVED, str(run))
    return violations


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.workflows.faults", description=__doc__)
    parser.add_argument("--workflows", type=int, default=1000, help="durable tasks, and as many chains")
    parser.add_argument("--kills", type=int, default=15, help="every third is of the leader")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if not 1 <= options.kills <= options.workflows:
        parser.error("--kills must be between 1 and --workflows")
    with stop_on_signals():
        violations, kills, saved, unsaved = run(options.workflows, options.kills, options.seed)
    print(f"{options.workflows:,} durable tasks and {options.workflows:,} chains")
    print(f"{kills['leader']} leader kills, {kills['worker']} worker kills")
    print(f"{saved:,} runs of steps were saved; {unsaved:,} were interrupted before the save")
    print("\n".join(violations[:20]) or "every result is right, and no saved step ran again")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
