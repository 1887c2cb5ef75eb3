"""Reads share the disk thread fairly with each other and with commits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from threading import Event

from tests.integration.broker.engine.harness import Engine, FakePeer, spec, with_engine
from tq.broker.engine.queries.batcher import BATCH_NS_MAX, CLOSE_NS_MAX, READS_MAX, ReadBatcher
from tq.broker.storage.disk import DiskThread
from tq.errors import BrokerUnavailable
from tq.messages import ListTasks, TaskPage

WAIT_SECONDS = 60.0


class ReadRig:
    """Runs reads on a real disk thread, with simulated durations."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.done: list[tuple[str, object]] = []
        self.batches = 0
        loop = asyncio.get_running_loop()
        self.disk = DiskThread(loop, lambda error: None)
        self.disk.start()
        self.reads = ReadBatcher(self.disk, self._count, lambda: self.now_ns)

    def _count(self) -> None:
        self.batches += 1

    def ask(self, name: str, requester: object, takes_ns: int = 0) -> None:
        def job() -> str:
            self.now_ns += takes_ns
            return name

        self.reads.call(job, lambda result: self.done.append((name, result)), requester)

    async def until(self, count: int) -> None:
        async with asyncio.timeout(WAIT_SECONDS):
            while len(self.done) < count:
                turned = asyncio.get_running_loop().create_future()
                self.disk.call(lambda: None, turned.set_result)
                await turned

    @property
    def order(self) -> list[str]:
        return [name for name, _ in self.done]


def asked(scenario: Callable[[ReadRig], asyncio.Future[None] | object]) -> None:
    async def run() -> None:
        it = ReadRig()
        try:
            await scenario(it)  # type: ignore[misc]
        finally:
            await it.disk.stop()

    asyncio.run(run())


def test_flooding_client_delays_others_by_one_read() -> None:
    async def scenario(it: ReadRig) -> None:
        for number in range(3 * READS_MAX):
            it.ask(f"flood {number}", "flood")
        it.ask("other", "other")
        await it.until(3 * READS_MAX + 1)
        # The first read runs alone; the second batch takes one from each requester.
        assert it.order.index("other") == 2
        assert [name for name in it.order if name != "other"] == [f"flood {n}" for n in range(3 * READS_MAX)]

    asked(scenario)


def test_batch_stops_at_its_time_limit_and_keeps_order() -> None:
    async def scenario(it: ReadRig) -> None:
        for number in range(6):
            it.ask(str(number), "slow", takes_ns=BATCH_NS_MAX // 2)
        await it.until(6)
        assert it.order == ["0", "1", "2", "3", "4", "5"]
        # The first runs alone, then two per batch.
        assert it.batches == 4

    asked(scenario)


def test_dropped_requesters_reads_fail_as_unavailable() -> None:
    async def scenario(it: ReadRig) -> None:
        for number in range(5):
            it.ask(str(number), "gone")
        it.ask("stays", "other")
        it.reads.drop("gone")
        await it.until(6)
        received = dict(it.done)
        assert received["0"] == "0" and received["stays"] == "stays"
        assert all(isinstance(received[str(number)], BrokerUnavailable) for number in range(1, 5))

    asked(scenario)


def test_close_waits_for_reads_and_leaves_the_disk_idle() -> None:
    async def scenario(it: ReadRig) -> None:
        count = 2 * READS_MAX
        for number in range(count):
            it.ask(str(number), "many")
        await asyncio.wait_for(it.reads.close(), WAIT_SECONDS)
        assert it.done == [(str(number), str(number)) for number in range(count)]
        batches = it.batches
        it.ask("late", "many")
        assert isinstance(it.done[-1][1], BrokerUnavailable)
        assert it.batches == batches

    asked(scenario)


def test_reads_past_the_close_deadline_fail_as_unavailable() -> None:
    async def scenario(it: ReadRig) -> None:
        may_read = Event()
        it.disk.run(may_read.wait)
        for number in range(5):
            it.ask(str(number), "many", takes_ns=CLOSE_NS_MAX // 2)
        closing = asyncio.ensure_future(it.reads.close())
        await asyncio.sleep(0)
        may_read.set()
        await asyncio.wait_for(closing, WAIT_SECONDS)
        assert [name for name, result in it.done if result == name] == ["0", "1"]
        assert it.order == ["0", "1", "2", "3", "4"]
        assert all(isinstance(result, BrokerUnavailable) for _, result in it.done[2:])

    asked(scenario)


def test_disconnect_drops_queued_reads() -> None:
    async def run(engine: Engine) -> None:
        await engine.submit(*[spec() for _ in range(100)])
        flood = FakePeer()
        pages = [engine.begin(ListTasks(0, "", "", 100, 0, 0), flood) for _ in range(500)]
        engine.backend.disconnected(flood)
        ended = await asyncio.wait_for(asyncio.gather(*pages, return_exceptions=True), WAIT_SECONDS)
        assert sum(isinstance(each, TaskPage) for each in ended) <= 1
        assert isinstance(await engine.call(ListTasks(0, "", "", 100, 0, 0)), TaskPage)

    with_engine(run)
