"""A backlog of 2 ms CPU tasks, against the same function in a bare loop on every core.

    python -m benchmarks.cpu_bound [--quick] [--rounds N]

Each round measures the bare loop and then each kind of worker, with a new broker. Rates need an idle machine.
The counts and the CPU time per task depend much less on other load. CPU time and wake-ups are those of the
broker, the worker and all its descendants. A wake-up is a voluntary context switch of a thread that lives
until the end of the measurement.
"""

import argparse
import asyncio
import os
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from operator import sub
from pathlib import Path
from typing import NamedTuple
from urllib.request import urlopen

import psutil

from benchmarks.harness import HEADER, ROOT, Lab, Row, Target, lab, median
from benchmarks.peers.workloads import CPU_S, PAYLOAD, burn_cpu
from benchmarks.unbatched import cpu_ns_of
from lab.processes import start_worker
from tq import App, AsyncClient

WARM_UP_S = 2.5
START_WAIT_S = 60.0
CORES = len(os.sched_getaffinity(0))


def burn(payload: str) -> None:
    burn_cpu()


threads, processes = App(), App()
task = threads.task(name="burn")(burn)
processes.task(name="burn", kind="process")(burn)


class Case(NamedTuple):
    target: Target
    arguments: tuple[str, ...]


CASES = (
    Case(
        Target("2 ms of CPU, `--processes auto`", "of a bare loop", 0.85, 0.85, more_is_better=True),
        ("benchmarks.cpu_bound:threads", "--processes", "auto"),
    ),
    Case(
        Target('2 ms of CPU, `kind="process"`', "of a bare loop", 0.8, 0.8, more_is_better=True),
        ("benchmarks.cpu_bound:processes", "--concurrency", str(CORES)),
    ),
)


class Totals(NamedTuple):
    """Counters at one moment, or their growth. wake_ups: by thread, since a thread may end."""

    seconds: float
    tasks: int
    commits: int
    wake_ups: Counter[str]
    cpu_us: float

    def since(self, earlier: Totals) -> Totals:
        return Totals._make(map(sub, self, earlier))


def bare_rate(seconds: float) -> float:
    """Calls a second, with one process on each core."""
    with ProcessPoolExecutor(CORES) as pool:
        return sum(pool.map(_loop_for, [seconds] * CORES))


def _loop_for(seconds: float) -> float:
    calls, began = 0, time.perf_counter()
    while (took_s := time.perf_counter() - began) < seconds:
        burn(PAYLOAD)
        calls += 1
    return calls / took_s


async def drain(opened: Lab, case: Case, seconds: float) -> Totals:
    """Measure a warm worker for `seconds`, on a backlog that outlasts them."""
    async with AsyncClient(opened.address) as client:
        backlog = int((WARM_UP_S + seconds + 3) * CORES / CPU_S)
        first, *_ = await client.submit_tasks([task.prepare(PAYLOAD).task for _ in range(backlog)])
        with start_worker(opened.directory, opened.address, *case.arguments, python_path=ROOT) as worker:
            await client.wait_for_results([first], START_WAIT_S)
            await asyncio.sleep(WARM_UP_S)
            before = await _read_totals(client, opened, worker.pid)
            await asyncio.sleep(seconds)
            after = await _read_totals(client, opened, worker.pid)
    if after.tasks == backlog:
        raise RuntimeError("the backlog ran out before the measurement ended")
    return after.since(before)


async def _read_totals(client: AsyncClient, opened: Lab, worker_pid: int) -> Totals:
    pids = [opened.broker.pid, worker_pid, *(each.pid for each in psutil.Process(worker_pid).children(True))]
    commits = _count_commits(opened)
    tasks = (await client.stats()).completed_count
    cpu_us = sum(map(cpu_ns_of, pids)) / 1000
    return Totals(time.perf_counter(), tasks, commits, _count_wake_ups(pids), cpu_us)


def _count_commits(opened: Lab) -> int:
    addresses = opened.broker.wait_for_event("ready", START_WAIT_S)["addresses"]
    assert isinstance(addresses, dict), addresses
    with urlopen(f"http://{addresses['rest']}/metrics") as response:
        lines = response.read().decode().splitlines()
    return sum(int(float(line.split()[-1])) for line in lines if line.startswith("tq_commit_seconds_count"))


def _count_wake_ups(pids: list[int]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for thread in (each for pid in pids for each in Path(f"/proc/{pid}/task").iterdir()):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            status = (thread / "status").read_text()
            counts[thread.name] = int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return counts


def to_row(case: Case, bare_rates: list[float], runs: list[Totals]) -> Row:
    shares = [run.tasks / run.seconds / bare for run, bare in zip(runs, bare_rates, strict=True)]
    how = (
        f"{median([run.tasks / run.seconds for run in runs]):,.0f} against {median(bare_rates):,.0f} a second"
        f" on {CORES} cores; per task {median([run.commits / run.tasks for run in runs]):.2f} commits,"
        f" {median([run.wake_ups.total() / run.tasks for run in runs]):.1f} wake-ups and"
        f" {median([run.cpu_us / run.tasks for run in runs]):,.0f} µs of CPU;"
        f" medians of {len(runs)} rounds, from {min(shares):.2f} to {max(shares):.2f}"
    )
    return Row(case.target, median(shares), how)


def main() -> None:
    parser = argparse.ArgumentParser(description="CPU-bound tasks against a bare loop on every core.")
    parser.add_argument("--quick", action="store_true", help="measure for 2 s, not 5 s, and in one round")
    parser.add_argument("--rounds", type=int, help="5 by default")
    options = parser.parse_args()
    if options.rounds is not None and options.rounds < 1:
        parser.error("--rounds must be at least 1")
    seconds, rounds = (2.0, 1) if options.quick else (5.0, 5)
    bare_rates: list[float] = []
    runs: dict[Case, list[Totals]] = {case: [] for case in CASES}
    for _ in range(options.rounds or rounds):
        bare_rates.append(bare_rate(seconds / 2))
        for case in CASES:
            with lab() as opened:
                runs[case].append(asyncio.run(drain(opened, case, seconds)))
    print(HEADER, *(to_row(case, bare_rates, runs[case]).markdown() for case in CASES), sep="\n")


if __name__ == "__main__":
    main()
