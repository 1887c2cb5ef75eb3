"""The broker's cost of a task that continues as new many times, and of many unread signals.

The engine runs in this process, on a real store, with a scripted worker. Each row gives the CPU time of the
whole process per operation, and the longest iteration of the event loop. Exits with 1 if the last rounds or
signals cost more than twice as much as the first.
"""

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

from benchmarks.growth.meter import CpuTime, MeteredLoop
from benchmarks.growth.state import Broker, Peer, Sizes
from benchmarks.harness import SCRATCH
from tq import messages as m
from tq.broker.garbage import tune_collector
from tq.messages.workflows import SIGNAL
from tq.model.limits import SIGNALS_MAX
from tq.model.task import Cause

GROWTH_MAX = 2.0
SAMPLE = 1_000
"""The operations that are measured at each end."""
ROUND_STEPS = 3
POLL_S = 0.001


class Loop:
    """One task, and the worker that runs it."""

    def __init__(self, broker: Broker, worker: Peer) -> None:
        self._broker = broker
        self._worker = worker
        self._lease = (b"", 0)

    async def take(self) -> None:
        while not self._worker.leases:  # noqa: ASYNC110  the scripted worker has no event
            await asyncio.sleep(POLL_S)
        self._lease = self._worker.leases.pop()[:2]

    async def send(self, _: int) -> None:
        await self._broker.call(m.Signal(self._lease[0], "item", uuid4().bytes, b"value"))

    async def receive(self, number: int) -> None:
        await self._broker.call(m.AwaitStep(m.StepRef(*self._lease, "item", number + 1), SIGNAL))

    async def run_round(self, number: int) -> None:
        await self.send(number)
        await self.receive(0)
        for occurrence in range(1, ROUND_STEPS + 1):
            await self._broker.call(m.SaveStep(m.StepRef(*self._lease, "work", occurrence), b"result"))
        await self.continue_as_new(number)

    async def continue_as_new(self, number: int) -> None:
        ref = m.StepRef(*self._lease, "continue")
        await self._broker.call(m.SaveStep(ref, str(number).encode(), continues=True))
        await self._settle(Cause.SNOOZED)
        await self.take()

    async def retry_from_first(self, _: int) -> None:
        await self._settle(Cause.FATAL)
        await self._broker.call(m.Retry(self._lease[0], from_step="item"))
        await self.take()

    async def _settle(self, cause: Cause) -> None:
        await self._broker.call(m.Settle((m.SettleItem(*self._lease, cause, delay_ms=0),)), self._worker)


Operation = Callable[[int], Awaitable[None]]


async def measure_range(broker: Broker, label: str, operation: Operation, numbers: range) -> float:
    """Print a row, and return the microseconds per operation."""
    broker.start_meter(is_paced=False)
    for number in numbers:
        await operation(number)
    work = broker.stop_meter()
    each_us = work.total / 1e3 / len(numbers)
    print(f"| {label} | {each_us:,.0f} µs | {work.stall / 1e6:.0f} ms |", flush=True)
    return each_us


async def measure_growth(broker: Broker, label: str, operation: Operation, count: int) -> float:
    """Return the cost of the last operations divided by that of the first."""
    first_us = await measure_range(broker, f"{label}, first {SAMPLE:,}", operation, range(SAMPLE))
    for number in range(SAMPLE, count - SAMPLE):
        await operation(number)
    label = f"{label}, last {SAMPLE:,} of {count:,}"
    return await measure_range(broker, label, operation, range(count - SAMPLE, count)) / first_us


async def measure(directory: Path, rounds: int) -> float:
    broker = Broker(directory, Sizes(*[0] * len(Sizes._fields)), 1)
    await broker.start()
    tune_collector()
    try:
        await broker.submit([broker.task("subscription")])
        loop = Loop(broker, await broker.register(broker.registration(["default"], 1)))
        await loop.take()
        print("| operation | CPU time each | longest stall |\n|---|--:|--:|")
        growths = [
            await measure_growth(
                broker, f"Round of a signal and {ROUND_STEPS} steps", loop.run_round, rounds
            ),
            await measure_growth(broker, "Send a signal that stays unread", loop.send, SIGNALS_MAX),
            1 / await measure_growth(broker, "Receive an unread signal", loop.receive, SIGNALS_MAX),
        ]
        await measure_range(
            broker, f"Retry from the first of {SIGNALS_MAX:,} waits", loop.retry_from_first, range(1)
        )
        await loop.receive(0)
        await measure_range(
            broker, f"Continue with {SIGNALS_MAX - 1:,} unread signals", loop.continue_as_new, range(1)
        )
        return max(growths)
    finally:
        await broker.stop()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.continuations", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10_000, help="how often the task continues (10,000)")
    rounds = max(parser.parse_args().rounds, 2 * SAMPLE)
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with (
        TemporaryDirectory("continuations", dir=SCRATCH) as directory,
        asyncio.Runner(loop_factory=lambda: MeteredLoop(CpuTime())) as runner,
    ):
        growth = runner.run(measure(Path(directory), rounds))
    print(f"the largest growth is {growth:.2f} times; the target is at most {GROWTH_MAX:g}")
    return int(growth > GROWTH_MAX)


if __name__ == "__main__":
    sys.exit(main())
