"""A group whose results together exceed a message, followed by the task that merges them.

Each round starts a broker and a worker. It times the workflow from its send to its result, and takes the
growth of the broker's peak resident memory. The results are random, so the store cannot compress them.
"""

import argparse
import os
import sys
import time
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import HEADER, Row, Target, in_turns, lab, median, memory_of
from lab.processes import Process, stop_on_signals
from tq import App, group

RESULT_BYTES = 50_000
SMALL, LARGE = 2_000, 20_000
ROUNDS = 3
WAIT_SECONDS_MAX = 600
SCALING = Target("time for ten times the members", "times", must=12, aim=10, more_is_better=False)

app = App()


async def page() -> bytes:
    return os.urandom(RESULT_BYTES)


async def merge(pages: list[bytes]) -> int:
    return sum(map(len, pages))


app.task(name="page")(page)
app.task(name="merge")(merge)


class Sample(NamedTuple):
    seconds: float
    growth_mib: float


def peak_bytes_of(process: Process) -> int:
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024


def run_round(members: int) -> Sample:
    with lab() as site:
        site.start_worker(concurrency=100, app="benchmarks.large_group:app").wait_for_event("ready")
        sender = App(site.address)
        make, join = sender.task(name="page")(page), sender.task(name="merge")(merge)
        flow = group(make.s() for _ in range(members)) | join.s()
        before_bytes, began_s = memory_of(site.broker).resident * 1e6, time.perf_counter()
        size = flow.send().result(WAIT_SECONDS_MAX)
        sample = Sample(time.perf_counter() - began_s, (peak_bytes_of(site.broker) - before_bytes) / 2**20)
        sender.close()
    assert size == members * RESULT_BYTES, size
    return sample


def measure(rounds: int) -> list[Row]:
    samples: dict[int, list[Sample]] = {SMALL: [], LARGE: []}
    for members in in_turns((SMALL, LARGE), rounds):
        samples[members].append(run_round(members))
    small_s, large_s = (median([each.seconds for each in found]) for found in samples.values())
    how = f"{large_s:.1f} s for {LARGE:,} results of 50 kB, {small_s:.2f} s for {SMALL:,}; median of {rounds}"
    rows = [Row(SCALING, large_s / small_s, how)]
    for members, found in samples.items():
        target = Target(f"broker memory growth, {members:,} members", "MiB", 200, 200, more_is_better=False)
        rows.append(Row(target, max(each.growth_mib for each in found), f"peak; highest of {rounds}"))
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_group", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one round")
    with stop_on_signals():
        rows = measure(1 if parser.parse_args().quick else ROUNDS)
    print("\n".join([HEADER, *(row.markdown() for row in rows)]))
    return int(any(row.verdict == "MISS" for row in rows))


if __name__ == "__main__":
    sys.exit(main())
