"""Throughput of `@app.task` calls with plain and pydantic arguments: `python -m benchmarks.values [COMMIT]`.

Each case has its own broker and worker, and a round sends it tasks and waits for all results. The baseline
commit runs only the plain case. The cases alternate, so that drift in the machine's speed affects them all.
CPU time is the sum over the sender, the broker and the worker.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil

from benchmarks.harness import ROOT, SCRATCH
from benchmarks.release import LAST_RELEASE, ROUND_SECONDS_MAX
from lab.processes import Process, broker_address, start_broker

TASKS = 20_000
PLAIN_RATIO_MIN = 0.95
PYDANTIC_RATIO_MIN = 0.7
JOBS = """
import sys, time, pydantic, tq

app = tq.App()

class Order(pydantic.BaseModel):
    number: int
    email: str
    item: str
    price: float
    is_gift: bool

@app.task
async def place(order: Order) -> int:
    return 1

if __name__ == "__main__":
    fields = dict(number=1, email="a@example.com", item="book", price=9.5, is_gift=False)
    order = Order(**fields) if sys.argv[1] == "pydantic" else fields
    place.send(order).result(60)
    started, cpu_started = time.perf_counter(), time.process_time()
    ids = [each.id for _ in range(int(sys.argv[2]) // 1000) for each in place.send_many([(order,)] * 1000)]
    app.client.wait_for_results(ids, 300)
    print(time.perf_counter() - started, time.process_time() - cpu_started)
"""


class Round(NamedTuple):
    tasks_per_s: float
    cpu_us_per_task: float


@contextmanager
def serving(tree: Path, case: str) -> Iterator[Callable[[], Round]]:
    """Start a broker and a worker from the `tq` package in `tree`, and yield a function that runs a round."""
    with tempfile.TemporaryDirectory(dir=SCRATCH) as name, ExitStack() as stack:
        directory = Path(name)
        (directory / "jobs.py").write_text(JOBS)
        env = ("env", f"PYTHONPATH={tree}:{directory}", "PYTHONSAFEPATH=1")
        broker = stack.enter_context(
            start_broker(directory, command=(*env, sys.executable, "-m", "tq.broker"))
        )
        python = (*env, f"TQ_BROKER_ADDR={broker_address(broker)}", sys.executable)
        command = [*python, "-m", "tq.worker.main", "jobs:app", "--concurrency", "256"]
        worker = stack.enter_context(Process(command, log_path=directory / "worker.log"))
        worker.wait_for_event("ready")

        def servers_cpu_s() -> float:
            return float(sum(sum(psutil.Process(each.pid).cpu_times()[:2]) for each in (broker, worker)))

        def run_round() -> Round:
            before_s = servers_cpu_s()
            sender = [*python, "-m", "jobs", case, str(TASKS)]
            took_s, cpu_s = map(float, subprocess.check_output(sender, timeout=ROUND_SECONDS_MAX).split())
            return Round(TASKS / took_s, (cpu_s + servers_cpu_s() - before_s) / TASKS * 1e6)

        yield run_round


def describe(result: Round) -> str:
    return f"{result.tasks_per_s:,.0f} tasks/s, {result.cpu_us_per_task:.1f} µs of CPU per task"


def compare(result: Round, reference: Round, name: str, ratio_min: float) -> str:
    ratio = result.tasks_per_s / reference.tasks_per_s
    cpu_ratio = reference.cpu_us_per_task / result.cpu_us_per_task
    verdict = "met" if ratio >= ratio_min else "missed"
    return (
        f"{describe(result)}; {ratio:.2f} times {name} ({cpu_ratio:.2f} by CPU), target {ratio_min} {verdict}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default=LAST_RELEASE, help="baseline (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per case (default: %(default)s)")
    arguments = parser.parse_args()
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=SCRATCH) as baseline, ExitStack() as stack:
        archive = subprocess.check_output(["git", "archive", arguments.commit, "tq"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=baseline, check=True)
        cases = ((Path(baseline), "plain"), (ROOT, "plain"), (ROOT, "pydantic"))
        runners = [stack.enter_context(serving(*case)) for case in cases]
        rounds = [[run() for run in runners] for _ in range(arguments.rounds)]
    before, plain, typed = (
        Round(*map(median, zip(*case, strict=True))) for case in zip(*rounds, strict=True)
    )
    print(f"plain at {arguments.commit}: {describe(before)}")
    print(f"plain: {compare(plain, before, 'the baseline', PLAIN_RATIO_MIN)}")
    print(f"pydantic: {compare(typed, plain, 'plain', PYDANTIC_RATIO_MIN)}")


if __name__ == "__main__":
    main()
