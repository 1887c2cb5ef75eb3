"""Reads share the disk thread fairly with each other and with commits."""

import asyncio
from threading import Event

import pytest

from tests.integration.broker.engine.harness import Engine, FakePeer, spec
from tests.support.waiting import DEADLINE_S
from tq.broker.engine.queries.batcher import BATCH_NS_MAX, CLOSE_NS_MAX, READS_MAX, ReadBatcher, ReadTurns
from tq.broker.storage.disk import DiskThread
from tq.errors import BrokerUnavailable
from tq.messages import ListTasks, TaskPage


class Reader:
    """Runs reads on a real disk thread, with simulated durations."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.done: list[tuple[str, object]] = []
        self.batches = 0
        loop = asyncio.get_running_loop()
        self.disk = DiskThread(loop, lambda error: None)
        self.disk.start()
        self.reads = ReadBatcher(ReadTurns(self.disk, self._count), lambda: self.now_ns)

    def _count(self) -> None:
        self.batches += 1

    def ask(self, name: str, requester: object, takes_ns: int = 0) -> None:
        def job() -> str:
            self.now_ns += takes_ns
            return name

        self.reads.call(job, lambda result: self.done.append((name, result)), requester)

    async def until(self, count: int) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while len(self.done) < count:
                turned = asyncio.get_running_loop().create_future()
                self.disk.call(lambda: None, turned.set_result)
                await turned

    @property
    def order(self) -> list[str]:
        return [name for name, _ in self.done]


@pytest.fixture
async def reader():
    reader = Reader()
    yield reader
    await reader.disk.stop()


async def test_flooding_client_delays_others_by_one_read(reader: Reader) -> None:
    for number in range(3 * READS_MAX):
        reader.ask(f"flood {number}", "flood")
    reader.ask("other", "other")
    await reader.until(3 * READS_MAX + 1)
    # The first read runs alone; the second batch takes one from each requester.
    assert reader.order.index("other") == 2
    assert [name for name in reader.order if name != "other"] == [f"flood {n}" for n in range(3 * READS_MAX)]


async def test_batch_stops_at_its_time_limit_and_keeps_order(reader: Reader) -> None:
    for number in range(6):
        reader.ask(str(number), "slow", takes_ns=BATCH_NS_MAX // 2)
    await reader.until(6)
    assert reader.order == ["0", "1", "2", "3", "4", "5"]
    # The first runs alone, then two per batch.
    assert reader.batches == 4


async def test_dropped_requesters_reads_fail_as_unavailable(reader: Reader) -> None:
    for number in range(5):
        reader.ask(str(number), "gone")
    reader.ask("stays", "other")
    reader.reads.drop("gone")
    await reader.until(6)
    received = dict(reader.done)
    assert received["0"] == "0" and received["stays"] == "stays"
    assert all(isinstance(received[str(number)], BrokerUnavailable) for number in range(1, 5))


async def test_close_waits_for_reads_and_leaves_the_disk_idle(reader: Reader) -> None:
    count = 2 * READS_MAX
    for number in range(count):
        reader.ask(str(number), "many")
    await asyncio.wait_for(reader.reads.close(), DEADLINE_S)
    assert reader.done == [(str(number), str(number)) for number in range(count)]
    batches = reader.batches
    reader.ask("late", "many")
    assert isinstance(reader.done[-1][1], BrokerUnavailable)
    assert reader.batches == batches


async def test_reads_past_the_close_deadline_fail_as_unavailable(reader: Reader) -> None:
    may_read = Event()
    reader.disk.run(may_read.wait)
    for number in range(5):
        reader.ask(str(number), "many", takes_ns=CLOSE_NS_MAX // 2)
    closing = asyncio.ensure_future(reader.reads.close())
    await asyncio.sleep(0)
    may_read.set()
    await asyncio.wait_for(closing, DEADLINE_S)
    assert [name for name, result in reader.done if result == name] == ["0", "1"]
    assert reader.order == ["0", "1", "2", "3", "4"]
    assert all(isinstance(result, BrokerUnavailable) for _, result in reader.done[2:])


async def test_disconnect_drops_queued_reads(engine: Engine) -> None:
    await engine.submit(*[spec() for _ in range(100)])
    flood = FakePeer()
    pages = [engine.begin(ListTasks(0, "", "", 100, 0, 0), flood) for _ in range(500)]
    engine.backend.disconnected(flood)
    ended = await asyncio.wait_for(asyncio.gather(*pages, return_exceptions=True), DEADLINE_S)
    assert sum(isinstance(each, TaskPage) for each in ended) <= 1
    assert isinstance(await engine.call(ListTasks(0, "", "", 100, 0, 0)), TaskPage)
