"""Online backups."""

import asyncio
import json
from pathlib import Path

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tq.broker.storage.memory import MemoryStore
from tq.errors import BadRequest, BrokerUnavailable
from tq.messages import BackedUp, Backup, GetTask, ListTasks

ENDLESS_BYTES = 16 * 1024**3
"""The size of a sparse file that needs no disk and takes longer to hash than any test runs."""


class CopiedStore(MemoryStore):
    """Its copies are files on the disk."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self._size = size

    def checkpoint(self, directory: str) -> None:
        super().checkpoint(directory)
        Path(directory).mkdir()
        with (Path(directory) / "rows").open("wb") as file:
            file.truncate(self._size)


def is_copied(backup: Path) -> bool:
    return (backup / "store" / "rows").exists()


async def test_disk_thread_is_free_while_a_backup_is_hashed(tmp_path: Path) -> None:
    async with running_engine(store=CopiedStore(ENDLESS_BYTES)) as engine:
        (task_id,) = await engine.submit(spec())
        backup = engine.begin(Backup(str(tmp_path / "copy")))
        while not is_copied(tmp_path / "copy"):
            await engine.call(GetTask(task_id))
        # Read by the thread that a log is synced on, too.
        await engine.call(GetTask(task_id))
        assert not backup.done()
        await engine.backend.stop()
        with pytest.raises(BrokerUnavailable):
            await backup


async def test_stop_leaves_no_partial_backup(tmp_path: Path) -> None:
    async with running_engine(store=CopiedStore(ENDLESS_BYTES)) as engine:
        backups = [engine.begin(Backup(str(tmp_path / name))) for name in ("first", "second")]
        while not is_copied(tmp_path / "first"):
            await engine.call(ListTasks())
        await engine.backend.stop()
        outcomes = await asyncio.gather(*backups, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [BrokerUnavailable] * 2
    assert not list(tmp_path.iterdir())


async def test_backup_completes_after_the_client_disconnects(tmp_path: Path) -> None:
    async with running_engine(store=CopiedStore(1_000)) as engine:
        backup = engine.begin(Backup(str(tmp_path / "copy")))
        engine.backend.disconnected(engine.peer)
        await backup
        assert (tmp_path / "copy" / "manifest.json").exists()


async def test_of_two_backups_into_one_directory_the_first_is_whole(tmp_path: Path) -> None:
    async with running_engine(store=CopiedStore(1_000)) as engine:
        await engine.submit(spec())
        target = tmp_path / "copy"
        first, second, other = (
            engine.begin(Backup(str(path))) for path in (target, target, tmp_path / "other")
        )
        with pytest.raises(BadRequest, match="exists already"):
            await second
        for backup, path in ((first, target), (other, tmp_path / "other")):
            made = await backup
            assert isinstance(made, BackedUp)
            manifest = json.loads((path / "manifest.json").read_text())
            assert (manifest["index"], made.files, made.bytes) == (made.at_index, 1, 1_000)
