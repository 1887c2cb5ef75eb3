"""When a single node syncs on the event loop, and when it returns to the disk thread."""

import asyncio
import errno
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from tests.integration.broker.engine.harness import spec
from tests.support.background_work import stop_flushes, stopped
from tests.support.waiting import async_wait_until
from tq.broker.engine.commit.group_commit import GroupCommit
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.machine.commands import SubmitTasks
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.replication.journal.rocks import ENTRIES, Journal
from tq.broker.replication.local import LocalLog
from tq.broker.replication.sync_budget import SYNC_NS_MAX, TOLERANCE_NS, SyncBudget
from tq.broker.replication.syncer import SMALL_ENTRY_BYTES_MAX
from tq.broker.storage.disk import DiskThread
from tq.errors import OutcomeUnknown


class RecordingJournal(Journal):
    """Records where each sync ran. Its clock advances by `sync_ns` during a sync."""

    def __init__(self, database, elapsed_ns):
        self.events, self.sync_ns, self.error, self._now_ns = [], 0, None, 0
        super().__init__(database, self._tick)

    def _tick(self):
        self._now_ns += self.sync_ns
        return self._now_ns

    def _sync_written(self, began_ns):
        if self.error:
            raise self.error
        super()._sync_written(began_ns)
        self.events.append("loop" if threading.current_thread() is threading.main_thread() else "thread")


class Node:
    """A proposer and a log without a state machine."""

    def __init__(self, journal):
        loop = asyncio.get_running_loop()
        self.journal, self.errors = journal, []
        self.disk = DiskThread(loop, self.errors.append)
        self.log = LocalLog(journal, self.disk, self.errors.append)
        self.on_proposed = lambda: None
        self.commit = GroupCommit(
            loop,
            self.log,
            stamp=lambda: 0,
            foresee=lambda number, now_ms, command: None,
            apply=lambda index, now_ms, commands, named: {
                0: SimpleNamespace(replies=["stored"] * len(commands))
            },
            proposed=lambda: self.on_proposed(),
            act=lambda result: None,
            on_fatal=self.errors.append,
            wait_ms=0,
            version=lambda: SUPPORTED_VERSION,
        )
        self.proposer = Proposer(self.commit)

    def submit(self, tasks=1, payload=b""):
        future = asyncio.get_running_loop().create_future()

        def reply(result):
            self.journal.events.append("reply")
            future.set_result(result)

        specs = tuple(spec(payload=payload) for _ in range(tasks))
        self.proposer.add(SubmitTasks(specs), reply, new=tasks)
        return future

    async def events_of_submit(self, **options):
        self.journal.events.clear()
        await self.submit(**options)
        return list(self.journal.events)

    async def warm_up(self):
        for _ in range(TOLERANCE_NS // SYNC_NS_MAX):
            assert await self.events_of_submit() == ["thread", "reply"]
        assert await self.events_of_submit() == ["loop", "reply"]


@asynccontextmanager
async def warm_node(path):
    node = Node(RecordingJournal.open(str(path / "journal"), create=True))
    node.disk.start()
    try:
        await node.log.start(0, node.commit.on_commit)
        await node.warm_up()
        yield node
    finally:
        await node.log.close()
        await node.disk.stop()
        node.journal.error = None
        node.journal.close()


@pytest.fixture(autouse=True)
def no_periodic_disk_jobs(monkeypatch):
    monkeypatch.setattr("tq.broker.replication.local.MARKER_SYNC_SECONDS", 3600)


async def test_a_rare_slow_sync_changes_nothing(tmp_path):
    async with warm_node(tmp_path) as node:
        for _ in range(10):
            await node.submit()
        node.journal.sync_ns = 5 * SYNC_NS_MAX
        await node.submit()
        assert await node.events_of_submit() == ["loop", "reply"]


async def test_a_disk_that_stalls_blocks_the_loop_once(tmp_path):
    async with warm_node(tmp_path) as node:
        node.journal.sync_ns = 50 * SYNC_NS_MAX
        assert await node.events_of_submit() == ["loop", "reply"]
        node.journal.sync_ns = 0
        for _ in range(48):
            assert await node.events_of_submit() == ["thread", "reply"]
        assert await node.events_of_submit() == ["loop", "reply"]


@pytest.mark.parametrize("durations_ms", [[1.1], [0.1] * 99 + [200]], ids=["slow", "stalling"])
def test_a_disk_that_is_slow_on_average_stays_off_the_loop(durations_ms):
    budget = SyncBudget()
    for duration_ms in durations_ms:
        budget.record(int(duration_ms * 1e6))
    for duration_ms in durations_ms * 100:
        assert not budget.is_disk_fast
        budget.record(int(duration_ms * 1e6))


async def test_a_large_entry_syncs_on_the_disk_thread(tmp_path):
    async with warm_node(tmp_path) as node:
        assert await node.events_of_submit(payload=bytes(SMALL_ENTRY_BYTES_MAX)) == ["thread", "reply"]
        assert await node.events_of_submit(tasks=2) == ["loop", "reply"]


async def test_the_loop_turns_between_entries_that_follow_each_other(tmp_path):
    async with warm_node(tmp_path) as node:
        done = asyncio.get_running_loop().create_future()

        def submit_again(reply):
            asyncio.get_running_loop().call_soon(node.journal.events.append, "turn")
            node.proposer.add(SubmitTasks((spec(),)), done.set_result)

        node.journal.events.clear()
        node.proposer.add(SubmitTasks((spec(),)), submit_again)
        await done
        assert node.journal.events == ["loop", "turn", "loop"]


async def test_a_sync_never_overtakes_a_job_on_the_disk_thread(tmp_path):
    async with warm_node(tmp_path) as node:
        proposed = threading.Event()
        node.disk.run(proposed.wait)
        node.on_proposed = proposed.set
        assert await node.events_of_submit() == ["thread", "reply"]
        assert await node.events_of_submit() == ["loop", "reply"]


async def test_the_loop_does_not_sync_beside_a_job_of_the_store(tmp_path):
    async with warm_node(tmp_path) as node:
        node.disk._beside = store_thread = DiskThread(asyncio.get_running_loop(), node.errors.append)
        store_thread.run(lambda: None)
        assert await node.events_of_submit() == ["thread", "reply"]
        store_thread.start()
        await store_thread.stop()
        assert await node.events_of_submit() == ["loop", "reply"]


async def test_a_write_stall_is_waited_out_on_the_disk_thread(tmp_path):
    async with warm_node(tmp_path) as node:
        entries = node.journal._database.families[ENTRIES]
        entries.set_options({"max_write_buffer_number": "2", "write_buffer_size": "65536"})
        with stopped(stop_flushes):
            while not node.journal.stalled_s:
                reply = node.submit(payload=bytes(SMALL_ENTRY_BYTES_MAX // 2))
                await async_wait_until(lambda reply=reply: reply.done() or node.journal.stalled_s)
            assert not reply.done()
        await reply
        assert node.journal.events[-4:] == ["loop", "reply", "thread", "reply"]


async def test_a_failed_sync_on_the_loop_is_fatal_and_not_acknowledged(tmp_path):
    async with warm_node(tmp_path) as node:
        node.journal.error = OSError(errno.EIO, "the disk is gone")
        assert isinstance(await node.submit(), OutcomeUnknown)
        assert node.errors == [node.journal.error]
        assert not node.log.is_leader
