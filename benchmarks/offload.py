"""The broker's CPU time for a task with an 8 MiB argument, offloaded against inline.

Each task is sent, run by a worker and awaited. The two cases alternate against one broker. A round ends when
the broker is idle again, so it includes the store's background work. The objects go to a directory: the
broker never reaches the object store, so its kind does not matter.
"""

import argparse
import os
import sys
import time

from benchmarks.harness import HEADER, Lab, Row, Target, lab, median
from benchmarks.unbatched import cpu_ns_of
from lab.processes import start_worker, stop_on_signals, wait_until
from tq import App, Offload
from tq.app.tasks.function import Sender

RATIO = Target("broker CPU, offloaded against inline", "times", must=0.1, aim=0.1, more_is_better=False)
ARGUMENT_BYTES = 8 * 1024**2
ROUNDS, TASKS = 5, 10
IDLE_SECONDS, IDLE_CPU_NS = 0.25, 5_000_000
"""The broker is idle once it uses less than this much CPU time in this period."""
WAIT_SECONDS_MAX = 120
WORKER_APP = """
from tq import App, Offload

app = App(offload=Offload({url!r}))

@app.task(name="measure")
def measure(data): return len(data)
"""


def measure(data: bytes) -> int:
    return len(data)


def wait_until_idle(pid: int) -> None:
    def is_idle() -> bool:
        before_ns = cpu_ns_of(pid)
        time.sleep(IDLE_SECONDS)
        return cpu_ns_of(pid) - before_ns < IDLE_CPU_NS

    wait_until(is_idle, WAIT_SECONDS_MAX, what=lambda: "the broker is still busy")


def cpu_ms_per_task(task: Sender[[bytes], int], pid: int) -> float:
    before_ns = cpu_ns_of(pid)
    for _ in range(TASKS):
        size = task.send(os.urandom(ARGUMENT_BYTES)).result(WAIT_SECONDS_MAX)
        assert size == ARGUMENT_BYTES, size
    wait_until_idle(pid)
    return (cpu_ns_of(pid) - before_ns) / TASKS / 1e6


def compare(site: Lab, rounds: int) -> Row:
    url, directory = (site.directory / "objects").as_uri(), site.directory
    (directory / "jobs.py").write_text(WORKER_APP.format(url=url))
    apps = App(site.address), App(site.address, offload=Offload(url))
    tasks = [app.task(name="measure")(measure) for app in apps]
    with start_worker(directory, site.address, "jobs:app", python_path=directory) as worker:
        worker.wait_for_event("ready")
        wait_until_idle(site.broker.pid)
        samples = [[cpu_ms_per_task(task, site.broker.pid) for task in tasks] for _ in range(rounds)]
    for app in apps:
        app.close()
    inline_ms, offloaded_ms = map(median, zip(*samples, strict=True))
    how = f"{offloaded_ms:.1f} ms against {inline_ms:.1f} ms per task; median of {rounds} rounds of {TASKS}"
    return Row(RATIO, offloaded_ms / inline_ms, how)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.offload", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one round")
    rounds = 1 if parser.parse_args().quick else ROUNDS
    with stop_on_signals(), lab() as site:
        row = compare(site, rounds)
    print(f"{HEADER}\n{row.markdown()}")
    return int(row.verdict == "MISS")


if __name__ == "__main__":
    sys.exit(main())
