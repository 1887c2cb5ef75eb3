"""A broker that resumes after a stall."""

import asyncio

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.serving import Broker, Deployment, Servers, deployed
from tests.system.broker.stackduck.workers import at_work, submit
from tq.broker.stackduck.backend.backend import SWEEP_SECONDS
from tq.broker.stackduck.model.enqueue import LEASE_MS
from tq.clock import SystemClock
from tq.messages import SETTLED_OK, Heartbeat, Settled


class ShiftedClock(SystemClock):
    """The system clock plus an offset."""

    ahead_ms = 0

    def now_ms(self) -> int:
        return super().now_ms() + self.ahead_ms

    def monotonic_ms(self) -> int:
        return super().monotonic_ms() + self.ahead_ms


async def stand_still(deployment: Deployment, broker: Broker, clock: ShiftedClock, ms: int) -> None:
    """Simulate a stall: timers that became due run before any input is read."""
    loop = asyncio.get_running_loop()
    time = loop.time
    clock.ahead_ms = ms
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: time() + ms / 1000)
        await asyncio.sleep(SWEEP_SECONDS)
        # Overdue runs are ended right before the queues are counted.
        await submit(broker, "counted", 1)

        async def is_counted() -> bool:
            return broker.backend.depth > 0

        await async_wait_until(is_counted)


async def test_broker_stall_does_not_expire_leases(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        clock = ShiftedClock()
        broker = await deployment.broker(clock=clock)
        worker, task = await at_work(broker, "mail")

        await stand_still(deployment, broker, clock, LEASE_MS)

        await worker.ask(Heartbeat())
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))
        assert (worker.tasks, worker.aborted, await deployment.queue()) == ([task], [], [])
