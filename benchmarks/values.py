"""Throughput of `@app.task` calls with plain and pydantic arguments: `python -m benchmarks.values [COMMIT]`.

Each round sends tasks to a new broker and worker and waits for all results. The baseline commit runs only the
plain case. The sides alternate, so that drift in the machine's speed affects both.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.harness import ROOT, SCRATCH
from benchmarks.release import LAST_RELEASE, ROUND_SECONDS_MAX
from lab.processes import Process, broker_address, start_broker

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
    started = time.perf_counter()
    ids = [handle.id for _ in range(20) for handle in place.send_many([(order,)] * 1000)]
    app.client.wait_for_results(ids, 300)
    print(len(ids) / (time.perf_counter() - started))
"""


def measure(tree: Path, case: str) -> float:
    """Return tasks per second, using the `tq` package in `tree`."""
    with tempfile.TemporaryDirectory(dir=SCRATCH) as name:
        directory = Path(name)
        (directory / "jobs.py").write_text(JOBS)
        env = ("env", f"PYTHONPATH={tree}:{directory}", "PYTHONSAFEPATH=1")
        with start_broker(directory, command=(*env, sys.executable, "-m", "tq.broker")) as broker:
            python = (*env, f"TQ_BROKER_ADDR={broker_address(broker)}", sys.executable)
            worker = [*python, "-m", "tq.worker.main", "jobs:app", "--concurrency", "256"]
            with Process(worker, log_path=directory / "worker.log"):
                return float(
                    subprocess.check_output([*python, "-m", "jobs", case], timeout=ROUND_SECONDS_MAX)
                )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default=LAST_RELEASE, help="baseline (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per case (default: %(default)s)")
    arguments = parser.parse_args()
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=SCRATCH) as baseline:
        archive = subprocess.check_output(["git", "archive", arguments.commit, "tq"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=baseline, check=True)
        cases = ((Path(baseline), "plain"), (ROOT, "plain"), (ROOT, "pydantic"))
        rounds = [[measure(*case) for case in cases] for _ in range(arguments.rounds)]
    before, plain, typed = map(median, zip(*rounds, strict=True))
    print(f"plain at {arguments.commit}: {before:,.0f} tasks/s")
    print(f"plain: {plain:,.0f} tasks/s, {plain / before:.2f} times the baseline")
    print(f"pydantic: {typed:,.0f} tasks/s, {typed / plain:.2f} times plain")


if __name__ == "__main__":
    main()
