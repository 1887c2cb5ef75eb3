"""How much a time profile slows the task type that it samples, on a default worker.

Backlogs with and without a profile take turns. Exits with 1 if a profile costs a tenth of the rate or more.
"""

import argparse
import asyncio
import sys
import time
from statistics import median

import uvloop

from benchmarks.drain import completed_at_least
from benchmarks.harness import ROOT, lab
from lab.processes import start_worker
from tq import App, AsyncClient, Task
from tq.messages import GetProfile

RATIO_MIN = 0.9
BACKLOGS = {"compute": 1_000, "wait": 15_000}
PROFILE_MS = 3_000
"""Longer than a backlog takes."""

app = App()


@app.handler("compute")
def compute(payload: bytes) -> bytes:
    return str(sum(number * number for number in range(20_000))).encode()


@app.handler("wait")
async def wait(payload: bytes) -> bytes:
    await asyncio.sleep(0.02)
    return b""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.profiling", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="pairs of backlogs (default: %(default)s)")
    rounds = parser.parse_args().rounds
    with (
        lab() as running,
        start_worker(running.directory, running.address, "benchmarks.profiling:app", python_path=ROOT),
    ):
        ratios = [uvloop.run(_compare(running.address, task_type, rounds)) for task_type in BACKLOGS]
    sys.exit(min(ratios) <= RATIO_MIN)


async def _compare(address: str, task_type: str, rounds: int) -> float:
    """Print and return the median ratio of the rate with a profile to the rate without."""
    async with AsyncClient(address) as client:
        await _rate(client, task_type, is_profiled=False)  # the slots grow
        ratios = [
            await _rate(client, task_type, is_profiled=True)
            / await _rate(client, task_type, is_profiled=False)
            for _ in range(rounds)
        ]
    print(f"{task_type}: {median(ratios):.2f} of the rate ({min(ratios):.2f} to {max(ratios):.2f})")
    return median(ratios)


async def _rate(client: AsyncClient, task_type: str, *, is_profiled: bool) -> float:
    count = BACKLOGS[task_type]
    await client.pause_queue("default")
    for _ in range(count // 1_000):
        await client.submit_tasks([Task(task_type)] * 1_000)
    total = (await client.stats()).completed_count + count
    async with asyncio.TaskGroup() as group:
        if is_profiled:
            group.create_task(client.call(GetProfile(task_type, wait_ms=PROFILE_MS)))
        began_s = time.perf_counter()
        await client.resume_queue("default")
        _, ended_s = await completed_at_least(client, total, poll_s=0.01)
    return count / (ended_s - began_s)


if __name__ == "__main__":
    main()
