"""When a single node syncs on the event loop, and when it returns to the disk thread."""

from __future__ import annotations

import asyncio
import errno
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from tests.integration.broker.engine.harness import spec
from tq.broker.engine.proposer import Proposer
from tq.broker.machine.commands import SubmitTasks
from tq.broker.replication.journal.rocks import Journal
from tq.broker.replication.local import FAST_LONE_SYNCS_MIN, FAST_SYNC_NS_MAX, LONE_ENTRY_BYTES_MAX, LocalLog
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

    def sync(self):
        if self.error:
            raise self.error
        super().sync()
        self.events.append("loop" if threading.current_thread() is threading.main_thread() else "thread")


class Node:
    """A proposer and a log without a state machine."""

    def __init__(self, journal):
        loop = asyncio.get_running_loop()
        self.journal, self.errors = journal, []
        self.disk = DiskThread(loop, self.errors.append)
        self.log = LocalLog(journal, self.disk, self.errors.append)
        self.on_proposed = lambda: None
        self.proposer = Proposer(
            loop,
            self.log,
            stamp=lambda: 0,
            apply=lambda index, now_ms, commands: SimpleNamespace(replies=["stored"] * len(commands)),
            proposed=lambda: self.on_proposed(),
            act=lambda result: None,
            on_fatal=self.errors.append,
            wait_ms=0,
        )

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
        for _ in range(FAST_LONE_SYNCS_MIN):
            assert await self.events_of_submit() == ["thread", "reply"]
        assert await self.events_of_submit() == ["loop", "reply"]


@asynccontextmanager
async def warm_node(path):
    node = Node(RecordingJournal.open(str(path / "journal"), create=True))
    node.disk.start()
    try:
        await node.log.start(0, node.proposer.on_commit)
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


async def test_one_slow_sync_returns_to_the_disk_thread_until_syncs_are_fast_again(tmp_path):
    async with warm_node(tmp_path) as node:
        node.journal.sync_ns = FAST_SYNC_NS_MAX + 1
        await node.submit()
        for _ in range(FAST_LONE_SYNCS_MIN + 1):
            assert await node.events_of_submit() == ["thread", "reply"]
        node.journal.sync_ns = FAST_SYNC_NS_MAX
        await node.warm_up()


@pytest.mark.parametrize(
    "options", [{"tasks": 2}, {"payload": bytes(LONE_ENTRY_BYTES_MAX)}], ids=["batch", "large"]
)
async def test_batches_and_large_tasks_sync_on_the_disk_thread(tmp_path, options):
    async with warm_node(tmp_path) as node:
        assert await node.events_of_submit(**options) == ["thread", "reply"]
        await node.warm_up()


async def test_a_submit_that_arrives_during_a_commit_syncs_on_the_disk_thread(tmp_path):
    async with warm_node(tmp_path) as node:
        second = []
        node.on_proposed = lambda: second or second.append(node.submit())
        node.journal.events.clear()
        await node.submit()
        await second[0]
        assert node.journal.events == ["loop", "reply", "thread", "reply"]


async def test_a_sync_never_overtakes_a_job_on_the_disk_thread(tmp_path):
    async with warm_node(tmp_path) as node:
        proposed = threading.Event()
        node.disk.run(proposed.wait)
        node.on_proposed = proposed.set
        assert await node.events_of_submit() == ["thread", "reply"]
        assert await node.events_of_submit() == ["loop", "reply"]


async def test_a_failed_sync_on_the_loop_is_fatal_and_not_acknowledged(tmp_path):
    async with warm_node(tmp_path) as node:
        node.journal.error = OSError(errno.EIO, "the disk is gone")
        assert isinstance(await node.submit(), OutcomeUnknown)
        assert node.errors == [node.journal.error]
        assert not node.log.is_leader
