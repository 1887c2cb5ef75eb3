"""Runs a worker and a scripted broker on one event loop."""

import asyncio
import random
import threading
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from time import monotonic

from tests.integration.worker.broker_double import BrokerDouble
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.app.app import App
from tq.app.values.serialization import pack_arguments
from tq.clock import Clock
from tq.dialling.selector import parse_addresses
from tq.messages import Delivery, Register
from tq.model import ids
from tq.worker.link.connection import ConnectOptions
from tq.worker.runtime import Worker, WorkerOptions

POLL_S, POLL_S_MAX = 0.01, 0.05
"""The polling interval, and the longest gap between polls that does not count as a stall."""


class RunningWorker:
    """A worker and its broker. `ended` resolves to the worker's exit code, and `session` takes pushes."""

    def __init__(self, broker: BrokerDouble, worker: Worker, ended: asyncio.Task[int]) -> None:
        self.broker = broker
        self.worker = worker
        self.ended = ended
        self.session = worker._consumer.session

    async def exit_code(self) -> int:
        async with asyncio.timeout(DEADLINE_S):
            return await asyncio.shield(self.ended)


@asynccontextmanager
async def running_worker(
    app: App,
    options: WorkerOptions | None = None,
    broker: BrokerDouble | None = None,
    clock: Clock | None = None,
) -> AsyncIterator[RunningWorker]:
    """Yield a registered worker, then stop it and wait for it to exit."""
    broker = broker or BrokerDouble()
    address = await broker.start()
    dialing = ConnectOptions(parse_addresses(address), "", None)
    worker = Worker(app, options or WorkerOptions(), dialing, clock=clock, rng=random.Random(7))
    ended = asyncio.get_running_loop().create_task(worker.run())
    try:
        await broker.until(lambda: bool(broker.of_type(Register)))
        yield RunningWorker(broker, worker, ended)
    finally:
        broker.settle_gate.set()
        worker.stop_now()
        async with asyncio.timeout(DEADLINE_S):
            await ended
        await broker.stop()


@asynccontextmanager
async def worker_of_broker(
    app: App, address: str, clock: Clock | None = None, **options: object
) -> AsyncIterator[Worker]:
    """Run a worker against a real broker, then stop it and wait for it to exit."""
    connect = ConnectOptions(parse_addresses(address), "", None)
    worker = Worker(app, WorkerOptions(**options), connect, clock=clock)
    ended = asyncio.get_running_loop().create_task(worker.run())
    try:
        yield worker
    finally:
        worker.stop_now()
        await ended


async def seconds_of[T](waiting: Awaitable[T]) -> tuple[T, float]:
    """Return the result and the elapsed seconds, excluding stalls of this process."""
    with _Stopwatch() as watch:
        result = await waiting
    return result, watch.seconds


class _Stopwatch:
    """Measures time by polling in a thread, so that stalls on a busy machine barely count."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._count, name="stopwatch")

    def __enter__(self) -> _Stopwatch:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _count(self) -> None:
        seen, is_over = monotonic(), False
        while not is_over:
            is_over = self._is_over.wait(POLL_S)
            now = monotonic()
            self.seconds += min(now - seen, POLL_S_MAX)
            seen = now


@asynccontextmanager
async def working(broker, served, **worker_options):
    """Run a worker for the App `served` on a `MemoryBroker` and its clock."""
    options = ConnectOptions(parse_addresses(broker.address), "", None)
    worker = Worker(served, WorkerOptions(**worker_options), options, clock=broker.clock)
    ended = asyncio.create_task(worker.run())
    await async_wait_until(lambda: worker.counts.connected)
    yield
    worker.drain()
    await ended


def prefetch(it, *calls, timeout_ms=60_000):
    """Deliver (task type, *arguments) calls as one prefetched batch, and return their leases."""
    deliveries = tuple(
        Delivery(
            ids.new_id(), 1, name, pack_arguments(args, {}, of=name), 1, timeout_ms, "default", 150, 1, 3
        )._replace(is_prefetched=True)
        for name, *args in calls
    )
    leases = {(each.task_id, each.token): each for each in deliveries}
    it.broker.leased.update(leases)
    it.session.on_deliver(deliveries)
    return list(leases)
