"""The longest stall of the broker while a bad deploy parks many tasks and a rollback resumes them.

A second set of tasks has `on_exhausted="park"`. They fail, are parked until a retry, and are retried.

The engine runs in this process, on a real store, with scripted workers. A stall is the CPU time of one
iteration of the event loop, which applies a whole log entry, or of one job on the disk thread. The clock
moves only between phases. Exits with 1 if a stall reaches 100 ms.
"""

import argparse
import asyncio
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.growth.meter import CpuTime, MeteredLoop
from benchmarks.growth.state import Broker, Peer, Sizes
from benchmarks.harness import SCRATCH
from tq import messages as m
from tq.broker.garbage import tune_collector
from tq.messages.workflows import SIGNAL
from tq.model.task import Cause
from tq.telemetry.logs import get_logger

STALL_MS_MAX = 100
SLOTS = 1_000
"""Those of a whole fleet. They are one worker's, so that each entry settles and leases this many tasks."""
OLD_WORKER_SLOTS = 100
TASK_TYPE = "checkout"
REASON = "step 'quote': TypeError: Quote.__init__() missing 1 required positional argument: 'vat'"
ERROR = f"{REASON}\n\nTraceback (most recent call last):\n" + '  File "shop.py", line 7, in checkout\n' * 20


class Deploys:
    """Each method is a phase. They run in the order of `SCENARIOS`."""

    def __init__(self, broker: Broker, tasks: int) -> None:
        self._broker = broker
        self._tasks = tasks

    async def prepare(self) -> None:
        """Leave each task waiting for a signal."""
        broker = self._broker
        await broker.deregister_workers()
        await broker.submit([broker.task(TASK_TYPE)._replace(max_retries=0) for _ in range(self._tasks)])
        worker = await self._start("v1", SLOTS)
        while leases := await self._take(worker):
            await broker.call_all(
                (m.AwaitStep(m.StepRef(*one[:2], "packed"), SIGNAL), None) for one in leases
            )
            await self._settle(worker, leases, Cause.SNOOZED, delay_ms=0)
        await broker.deregister_workers()

    async def replay(self) -> None:
        """Replay every task, as `tq-admin run-now --type` does."""
        request = m.ReplayMany(task_type=TASK_TYPE)
        while cursor := (await self._broker.call(request)).next_cursor:
            request = request._replace(cursor=cursor)

    async def park(self) -> None:
        """A bad deploy parks them."""
        self._bad = await self._start("v2", SLOTS)
        await self._park_all()

    async def retry(self) -> None:
        """Every backoff ends at once, and they are parked again."""
        await self._pass_backoff()
        await self._park_all()

    async def list_page(self) -> None:
        """List 1,000 of them, as the dashboard does."""
        await self._broker.call(m.ListTasks(limit=1_000, with_result=False, parked=True))

    async def side_by_side(self) -> None:
        """One old worker joins, every backoff ends, and it completes a tenth of them."""
        self._old = await self._start("v1", OLD_WORKER_SLOTS)
        await self._pass_backoff()
        for _ in range(self._tasks // 10 // OLD_WORKER_SLOTS):
            await self._settle(self._old, await self._take(self._old), Cause.DONE)
        assert not self._bad.leases, "no task returns to the code that parked it"

    async def roll_back(self) -> None:
        """A rollback resumes and completes the rest."""
        await self._broker.deregister_workers()
        worker = await self._start("v1", SLOTS)
        while leases := await self._take(worker):
            await self._settle(worker, leases, Cause.DONE)
        assert (await self._broker.call(m.GetStats())).completed_count == self._tasks

    async def exhaust(self) -> None:
        """A bug below a wait parks them until a retry."""
        worker = await self._start("v2", SLOTS, parking_types=(TASK_TYPE,))
        while leases := await self._take(worker):
            await self._settle(worker, leases, Cause.ERROR, error=ERROR)
        assert (await self._broker.call(m.GetStats())).exhausted_count == self._tasks

    async def retry_parked(self) -> None:
        """After a rollback, `tq-admin retry --parked` resumes them, and they complete."""
        await self._broker.deregister_workers()
        worker = await self._start("v1", SLOTS, parking_types=(TASK_TYPE,))
        request = m.RetryMany(limit=1_000, parked=True)
        while cursor := (await self._broker.call(request)).next_cursor:
            request = request._replace(cursor=cursor)
        while leases := await self._take(worker):
            await self._settle(worker, leases, Cause.DONE)
        assert (await self._broker.call(m.GetStats())).completed_count == 2 * self._tasks

    async def _start(self, code: str, slots: int, parking_types: tuple[str, ...] = ()) -> Peer:
        registration = self._broker.registration(["default"], slots)
        return await self._broker.register(registration._replace(code=code, parking_types=parking_types))

    async def _take(self, worker: Peer) -> list[m.Delivery]:
        await self._broker.finish_work()
        leases, worker.leases = worker.leases, []
        return leases

    async def _settle(self, worker: Peer, leases: list[m.Delivery], cause: Cause, **fields: Any) -> None:
        items = tuple(m.SettleItem(one.task_id, one.token, cause, **fields) for one in leases)
        await self._broker.call(m.Settle(items), worker)

    async def _park_all(self) -> None:
        while leases := await self._take(self._bad):
            await self._settle(self._bad, leases, Cause.ERROR, error=ERROR, park_reason=REASON)
        assert (await self._broker.call(m.GetStats())).parked_count == self._tasks

    async def _pass_backoff(self) -> None:
        self._broker.clock.advance(2_000)
        await self._broker.call(m.ResumeQueue("default"))  # any entry sets the ticker again
        await self._broker.finish_work()


SCENARIOS: tuple[tuple[Callable[[Deploys], Coroutine[Any, Any, None]], ...], ...] = (
    (Deploys.replay, Deploys.park, Deploys.retry, Deploys.list_page, Deploys.side_by_side, Deploys.roll_back),
    (Deploys.replay, Deploys.exhaust, Deploys.list_page, Deploys.retry_parked),
)
"""Each begins with new tasks."""


async def measure(directory: Path, tasks: int) -> float:
    """Print each phase, and return the longest stall in milliseconds."""
    broker = Broker(directory, Sizes(*[0] * len(Sizes._fields)), SLOTS)
    await broker.start()
    # The first log line imports the logging library, which a real broker does as it starts.
    get_logger("benchmark").warning("started", f"parking {tasks:,} tasks")
    tune_collector()
    try:
        deploys, longest_ms = Deploys(broker, tasks), 0.0
        print("| phase | longest stall | CPU time |\n|---|--:|--:|")
        for phases in SCENARIOS:
            await deploys.prepare()
            for phase in phases:
                broker.start_meter(is_paced=False)
                await phase(deploys)
                await broker.finish_work()
                work = broker.stop_meter()
                stall_ms = work.stall / 1e6
                print(f"| {phase.__doc__} | {stall_ms:.0f} ms | {work.total / 1e9:.2f} s |", flush=True)
                longest_ms = max(longest_ms, stall_ms)
        return longest_ms
    finally:
        await broker.stop()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.parking", description=__doc__)
    parser.add_argument("--tasks", type=int, default=50_000, help="how many tasks are parked (50,000)")
    tasks = parser.parse_args().tasks
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with (
        TemporaryDirectory("parking", dir=SCRATCH) as directory,
        asyncio.Runner(loop_factory=lambda: MeteredLoop(CpuTime())) as runner,
    ):
        longest_ms = runner.run(measure(Path(directory), tasks))
    print(f"longest stall with {tasks:,} tasks: {longest_ms:.0f} ms; the target is under {STALL_MS_MAX} ms")
    return int(longest_ms >= STALL_MS_MAX)


if __name__ == "__main__":
    sys.exit(main())
