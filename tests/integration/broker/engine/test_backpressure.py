"""A real journal beside a hung or slow store: commits go on, memory is bounded and nothing is lost."""

import asyncio
import errno
import threading
import time
from contextlib import asynccontextmanager, closing
from random import Random

import pytest

from tests.integration.broker.engine.harness import Engine, running_engine, spec
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker import backpressure
from tq.broker.admission.bulk_gate import LARGE_BYTES, LARGE_BYTES_WHILE_BEHIND, BulkGate
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.commit import applier
from tq.broker.replication.journal import cache
from tq.broker.replication.journal.rocks import Journal
from tq.broker.replication.local import LocalLog
from tq.broker.storage.disk import DiskThread
from tq.broker.storage.memory import MemoryStore
from tq.broker.tables import Table
from tq.clock import ManualClock
from tq.messages import Submit

MIB = 1024**2
BEHIND, FULL = 2 * MIB, 4 * MIB
PAYLOAD_BYTES = MIB // 2


@pytest.fixture(autouse=True)
def _small_bounds(monkeypatch):
    monkeypatch.setattr(backpressure, "BEHIND_BYTES", BEHIND)
    monkeypatch.setattr(backpressure, "FULL_BYTES", FULL)


class LaggingStore(MemoryStore):
    """Its writes and syncs wait until `is_going` is set, and then for `delay_s()`."""

    def __init__(self, **options):
        super().__init__(**options)
        self.is_going = threading.Event()
        self.is_going.set()
        self.delay_s = lambda: 0

    def _check(self, operation):
        self.is_going.wait(DEADLINE_S)
        time.sleep(self.delay_s())
        super()._check(operation)

    def payloads(self):
        return [value for _, value in self.scan(Table.PAYLOAD)]


@asynccontextmanager
async def journal_log(path, **options):
    errors = []
    with closing(Journal.open(str(path), create=True, elapsed_ns=time.monotonic_ns)) as journal:
        thread = DiskThread(asyncio.get_running_loop(), errors.append)
        thread.start()
        try:
            yield LocalLog(journal, thread, errors.append, **options)
        finally:
            await thread.stop()
    assert not errors


@asynccontextmanager
async def hung_store(path):
    async with journal_log(path) as log, running_engine(store=LaggingStore(), log=log) as engine:
        engine.store.is_going.clear()
        try:
            yield engine
        finally:
            engine.store.is_going.set()


def payload(number):
    return number.to_bytes(4) * (PAYLOAD_BYTES // 4)


async def fill(engine, size):
    """Send until this many bytes wait for the store, and return how many were sent."""
    count = 0
    while engine.backend.backpressure.backlog_bytes < size:
        await engine.submit(spec(payload=payload(count)))
        engine.backend._applier.flush()
        count += 1
    return count


async def test_tasks_are_committed_and_delivered_while_the_store_hangs(tmp_path):
    async with hung_store(tmp_path) as engine:
        count = await fill(engine, BEHIND)
        engine.backend._applier.sync()
        worker = await engine.worker(capacity=count)

        assert [each.payload for each in await worker.delivered(count)] == [*map(payload, range(count))]
        assert not engine.store.payloads()


async def test_entries_wait_while_the_backlog_is_full_and_then_go_on_in_order(tmp_path):
    async with hung_store(tmp_path) as engine:
        count = await fill(engine, FULL)
        last_index = engine.log.last_index
        replies = [engine.begin(Submit((spec(payload=payload(count + more)),))) for more in range(3)]
        await async_wait_until(lambda: engine.backend.backpressure.behind_s > 0.05)
        assert engine.log.last_index == last_index

        engine.store.is_going.set()
        await asyncio.wait_for(asyncio.gather(*replies), DEADLINE_S)
    assert engine.store.payloads() == [*map(payload, range(count + 3))]


async def test_a_stop_commits_the_waiting_entries_and_returns_once_the_store_has_them(tmp_path):
    async with hung_store(tmp_path) as engine:
        count = await fill(engine, FULL)
        reply = engine.begin(Submit((spec(payload=payload(count)),)))
        stopped = asyncio.create_task(engine.backend.stop())
        await asyncio.wait_for(reply, DEADLINE_S)
        engine.store.delay_s = lambda: 0.01
        engine.store.is_going.set()
        await stopped
        assert engine.store.payloads() == [*map(payload, range(count + 1))]


async def test_large_writes_wait_at_the_gate_while_the_store_is_behind(tmp_path):
    async with hung_store(tmp_path) as engine:
        gate, turns = BulkGate(engine.backend.backpressure), []
        on_reply = gate.enter(100 * MIB, lambda _: None)
        gate.wait(lambda: turns.append("before"))
        await fill(engine, BEHIND)
        on_reply(None)
        await engine.submit(spec())
        assert (gate.is_open, gate.large_bytes, turns) == (False, LARGE_BYTES_WHILE_BEHIND, [])

        idle_gate = BulkGate(engine.backend.backpressure)
        assert not idle_gate.is_open
        idle_gate.wait(lambda: turns.append("after"))
        engine.store.is_going.set()
        await async_wait_until(lambda: turns == ["before", "after"])
        assert (gate.is_open, gate.large_bytes) == (True, LARGE_BYTES)


async def test_only_a_leader_holds_back_writers_and_only_until_the_flushes_have_caught_up():
    state = {"is_leader": True, "is_near_stall": True}
    pressure = backpressure.Backpressure(
        asyncio.get_running_loop(), **{name: lambda name=name: state[name] for name in state}
    )
    for name in state:
        pressure.on_queued(backpressure.CHECK_BYTES)
        pressure.on_stored(backpressure.CHECK_BYTES)
        assert (pressure.holds_large_writes, pressure.holds_entries) == (True, False)
        changed = asyncio.Event()
        pressure.wait(changed.set)
        state[name] = False
        await asyncio.wait_for(changed.wait(), DEADLINE_S)
        assert not pressure.holds_large_writes
        state[name] = True


async def test_memory_is_bounded_beside_a_store_ten_times_slower_than_the_journal(tmp_path):
    async with journal_log(tmp_path) as log, running_engine(store=LaggingStore(), log=log) as engine:
        syncs, buffer, held = log._journal.syncs, engine.backend._applier.default.buffer, []
        engine.store.delay_s = lambda: min(10 * syncs.total / 1e9 / log.last_index, 0.1)
        for number in range(6 * FULL // PAYLOAD_BYTES):
            await engine.submit(spec(payload=payload(number)))
            held.append(sum(len(each) for batch in buffer._batches for each in batch.payloads.values()))
        assert max(held) <= FULL + 3 * PAYLOAD_BYTES
    assert engine.store.payloads() == [*map(payload, range(len(held)))]


@pytest.mark.parametrize("relaxed_ms", [None, 1_000], ids=["strict", "relaxed"])
@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC], ids=["power failure", "full disk"])
async def test_the_journal_still_has_what_a_lagging_store_has_lost(tmp_path, monkeypatch, error, relaxed_ms):
    for name in ("TRAILING_ENTRIES", "TRIM_ENTRIES_MIN", "MARK_ENTRIES"):
        monkeypatch.setattr(cache, name, 0)  # so that a release which comes too early loses an entry
    monkeypatch.setattr(applier, "SYNC_ENTRIES", 3)
    monkeypatch.setattr(backpressure, "FULL_BYTES", 100 * FULL)
    rng, store, sent = Random(error), LaggingStore(), []
    store.delay_s = lambda: 0.002

    async def send():
        sent.append(len(sent).to_bytes(4))
        await engine.submit(spec(payload=sent[-1]))
        engine.backend._applier.flush()

    async with journal_log(tmp_path, relaxed_ms=relaxed_ms) as log:
        engine = Engine(store, log, ManualClock(), EngineSettings())
        await engine.backend.start()
        while log.first_index < 5:
            await send()
        store.is_going.clear()
        for _ in range(rng.randint(4, 20)):
            await send()
        store.fail_next("write" if error == errno.ENOSPC else "sync", OSError(error, "injected"))
        store.is_going.set()
        await async_wait_until(lambda: engine.backend._applier.sync() or engine.fatal)
        await engine.stop()
    store.crash(rng)

    async with journal_log(tmp_path) as log, running_engine(store=store, log=log):
        assert store.payloads() == sent
