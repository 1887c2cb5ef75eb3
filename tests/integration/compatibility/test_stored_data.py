"""Data written by 0.1.0 opens with nothing lost. `record.record_data` describes the three directories."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from tests.integration.compatibility import surface
from tests.integration.compatibility.broker import RECORDED_AT_MS, read_contents, serving
from tq import AsyncClient, verbs
from tq.admin.main import main as admin
from tq.broker.storage.rocks import RocksStore
from tq.broker.tables import Table
from tq.clock import ManualClock
from tq.task import TaskSpec


@pytest.fixture
def recorded(tmp_path: Path) -> Path:
    subprocess.run(["tar", "-xmf", surface.RECORDED / "directories.tar.xz"], cwd=tmp_path, check=True)
    return tmp_path


async def assert_intact(client: AsyncClient) -> None:
    expected, found = surface.load("contents"), await read_contents(client)
    assert surface.breaking_changes(expected, found) == []
    assert found.keys() == expected.keys()


async def assert_work_continues(client: AsyncClient) -> None:
    """The unique key, the priorities and the dependency recorded by the release still apply."""
    duplicate = TaskSpec(b"a-duplicate.....", "idle", b"", "two", unique_key="two-key")
    assert (await client.call(verbs.Submit((duplicate,)))).existing[0].task_id == b"two-pending....."
    await client.resume_queue("two")
    await client.call(verbs.Register(b"a-new-session...", "new", ("two",), ("idle",), 0))
    first, second = (await client.call(verbs.Claim(10))).tasks
    assert (first.payload, second.payload) == (b"\x00\xffpending", b"\x00\xffrequeued")
    await client.call(verbs.Settle((verbs.SettleItem(first.task_id, first.token),)))
    assert [task.payload for task in (await client.call(verbs.Claim(10))).tasks] == [b"\x00\xffblocked"]


async def open_twice(data_dir: Path) -> None:
    """The second start reads what this version wrote on top of the release's data."""
    for checks in ([assert_intact], [assert_intact, assert_work_continues]):
        async with serving(data_dir, ManualClock(RECORDED_AT_MS)) as at, AsyncClient(at["tcp"]) as client:
            for check in checks:
                await check(client)


def test_a_data_directory_verifies_and_opens(recorded: Path) -> None:
    assert admin(["verify", str(recorded / "stopped")]) == 0
    asyncio.run(open_twice(recorded / "stopped"))


def test_a_backup_verifies_and_restores(recorded: Path) -> None:
    assert admin(["verify", str(recorded / "backup")]) == 0
    assert admin(["restore", str(recorded / "backup"), "--data-dir", str(recorded / "restored")]) == 0
    asyncio.run(open_twice(recorded / "restored"))


def test_unapplied_journal_entries_are_replayed(recorded: Path) -> None:
    store = RocksStore.open(str(recorded / "crashed/store"), create=False)
    paused_queues = [name for name, _ in store.scan(Table.QUEUE)]
    store.close()
    assert paused_queues == [b"one"], "queue two must exist only in the journal"
    asyncio.run(open_twice(recorded / "crashed"))
