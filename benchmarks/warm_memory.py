"""Measure a worker's memory with warm runs, and after they have ended. The worker loads this module too."""

import argparse
import asyncio
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.harness import ROOT
from benchmarks.pages import hardware, table
from lab.processes import TCP_ONLY, broker_address, start_broker, start_worker, stop_on_signals
from tq import App, Handle, current
from tq.app.tasks.function import TaskFunction

RUNS = (50, 500)
CYCLES = 3
SPARE_SLOTS = 4
POLL_S, CYCLE_S_MAX = 0.05, 120.0

app = App()


@app.task(name="async def", keep_warm="10m")
async def coroutine() -> None:
    await current().await_signal("end")


@app.task(name="def", keep_warm="10m")
def blocking() -> None:
    current().wait_for_signal("end")


class Memory(NamedTuple):
    """The allocator keeps freed pages for reuse, so only the count of Python's blocks shows every release."""

    resident_bytes: int
    blocks: int

    def __str__(self) -> str:
        return f"{self.resident_bytes / 2**20:.1f}; {self.blocks / 1000:.0f}"


@app.task(name="memory")
async def read_memory() -> list[int]:
    return [psutil.Process().memory_info().rss, sys.getallocatedblocks()]


async def sample() -> Memory:
    return Memory(*await (await read_memory.asend()).aresult())


async def run_cycle(task: TaskFunction[[], Any, Any], runs: int) -> tuple[Memory, Memory]:
    """Return the worker's memory while this many runs are warm, and once they have ended."""
    async with asyncio.timeout(CYCLE_S_MAX):
        handles = await asyncio.gather(*(task.asend() for _ in range(runs)))
        for handle in handles:
            await wait_until_warm(handle)
        warm = await sample()
        await asyncio.gather(*(handle.asignal("end") for handle in handles))
        await asyncio.gather(*(handle.aresult() for handle in handles))
        return warm, await sample()


async def wait_until_warm(handle: Handle[Any]) -> None:
    while "; warm on" not in (await app.async_client.get_task(handle.id)).state_reason:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


async def measure(task: TaskFunction[[], Any, Any], runs: int) -> list[Memory]:
    _, idle = await run_cycle(task, 1)  # loads the code of steps
    cycles = [await run_cycle(task, runs) for _ in range(CYCLES)]
    await app.aclose()
    return [idle, *cycles[0], cycles[-1][1]]


def main() -> None:
    argparse.ArgumentParser(prog="python -m benchmarks.warm_memory", description=__doc__).parse_args()
    tasks: tuple[TaskFunction[[], Any, Any], ...] = (coroutine, blocking)
    rows: list[tuple[str, ...]] = []
    with (
        stop_on_signals(),
        tempfile.TemporaryDirectory() as name,
        start_broker(Path(name), *TCP_ONLY) as broker,
    ):
        address = os.environ["TQ_BROKER_ADDR"] = broker_address(broker)
        for task in tasks:
            for runs in RUNS:
                arguments = ("benchmarks.warm_memory:app", f"--concurrency={runs + SPARE_SLOTS}")
                with start_worker(Path(name), address, *arguments, name=f"w{len(rows)}", python_path=ROOT):
                    rows.append((f"`{task.name}`", str(runs), *map(str, asyncio.run(measure(task, runs)))))
    print(f"Each cell has resident MiB, and thousands of blocks that Python has allocated. {hardware()}.\n")
    header = ("Task", "Runs", "Before", "While warm", "After they end", f"After {CYCLES} such cycles")
    print(table(header, rows, align="--:"))


if __name__ == "__main__":
    main()
