"""Snapshots of a real store: made, sent, verified, installed by a start."""

import asyncio
import shutil
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

import pytest

from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tq.broker.replication.cluster.snapshots import StoreSnapshots, finish_install, has_pending_install
from tq.broker.replication.journal.records import EntryId
from tq.broker.replication.raft.interfaces import SnapshotInfo
from tq.broker.storage.rocks import RocksStore
from tq.broker.tables import Table
from tq.errors import StoreDamaged

LINK = EntryId(7, 2, 99)
ROWS = [(Table.META, b"key %d" % number, b"value" * 100) for number in range(500)]


class SnapshotNode:
    """One node's data directory with what is around its snapshots."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.restarts = 0
        self.errors: list[BaseException] = []
        self.free_bytes = 2**40
        directory.mkdir(exist_ok=True)

    def open(self, store: RocksStore | None = None) -> StoreSnapshots:
        def checkpoint(target: str, done: Callable[[int | Exception], None]) -> None:
            assert store is not None
            store.checkpoint(target)
            done(LINK.index)

        return StoreSnapshots(
            self.directory,
            asyncio.get_running_loop(),
            checkpoint=checkpoint,
            entry_id_at=lambda index: LINK,
            members=lambda index: b"members",
            restart=self._restart,
            on_fatal=self.errors.append,
            wake_up=lambda: None,
            free_bytes=lambda _: self.free_bytes,
        )

    def _restart(self) -> None:
        self.restarts += 1


async def made(side: SnapshotNode) -> tuple[StoreSnapshots, SnapshotInfo]:
    store = RocksStore.open(str(side.directory / "store"), create=True)
    store.write(ROWS)
    snapshots = side.open(store)
    snapshots.make()
    await async_wait_until(lambda: snapshots.newest() is not None)
    store.close()
    info = snapshots.newest()
    assert info is not None
    return snapshots, info


def copy(
    source: StoreSnapshots, target: StoreSnapshots, info: SnapshotInfo, *, stop: int | None = None
) -> None:
    offset = target.begin(info)
    while offset < (info.size if stop is None else stop):
        data = source.read(info, offset, 5_000)
        assert data
        target.write(info, offset, data)
        offset += len(data)


def rows(directory: Path) -> list[tuple[bytes, bytes]]:
    store = RocksStore.open(str(directory / "store"), create=False)
    found = list(store.scan(Table.META))
    store.close()
    return found


async def test_snapshot_takes_the_place_of_the_store_at_the_next_start(tmp_path: Path) -> None:
    a, b = SnapshotNode(tmp_path / "a"), SnapshotNode(tmp_path / "b")
    source, info = await made(a)
    old = RocksStore.open(str(b.directory / "store"), create=True)
    old.write([(Table.META, b"old", b"state")])
    old.close()
    target = b.open()
    copy(source, target, info)
    target.install(info, lambda _: None)
    await async_wait_until(lambda: b.restarts == 1)
    source.close()
    target.close()
    assert rows(b.directory) == [(b"old", b"state")]
    assert has_pending_install(b.directory)
    assert finish_install(b.directory) == (LINK, b"members")
    assert not has_pending_install(b.directory)
    assert rows(b.directory) == sorted((key, value) for _, key, value in ROWS)
    assert finish_install(b.directory) == (LINK, b"members")


async def test_transfer_continues_after_a_restart_of_the_receiver(tmp_path: Path) -> None:
    a, b = SnapshotNode(tmp_path / "a"), SnapshotNode(tmp_path / "b")
    source, info = await made(a)
    first = b.open()
    copy(source, first, info, stop=12_000)
    first.close()
    second = b.open()
    assert second.begin(info) >= 12_000
    copy(source, second, info)
    second.install(info, lambda _: None)
    await async_wait_until(lambda: b.restarts == 1)
    source.close()
    second.close()
    another = info._replace(digest=b"x" * 32)
    assert second.begin(another) == 0


async def test_stream_with_one_changed_byte_is_never_installed(tmp_path: Path) -> None:
    a, b = SnapshotNode(tmp_path / "a"), SnapshotNode(tmp_path / "b")
    source, info = await made(a)
    target = b.open()
    copy(source, target, info)
    stream = b.directory / "snapshots" / "incoming" / "stream"
    content = bytearray(stream.read_bytes())
    content[len(content) // 2] ^= 1
    stream.write_bytes(content)
    outcome: list[bool] = []
    target.install(info, outcome.append)
    await async_wait_until(lambda: bool(outcome) or b.restarts > 0)
    assert (outcome, b.restarts) == ([False], 0)
    assert finish_install(b.directory) is None
    assert target.begin(info) == 0
    source.close()
    target.close()


@pytest.mark.parametrize(
    "crash", ["before the swap", "store moved away", "after the swap", "old store removed"]
)
async def test_crash_within_the_swap_is_finished_by_the_next_start(tmp_path: Path, crash: str) -> None:
    a, b = SnapshotNode(tmp_path / "a"), SnapshotNode(tmp_path / "b")
    source, info = await made(a)
    RocksStore.open(str(b.directory / "store"), create=True).close()
    target = b.open()
    copy(source, target, info)
    target.install(info, lambda _: None)
    await async_wait_until(lambda: b.restarts == 1)
    source.close()
    target.close()
    root = b.directory / "snapshots"
    if crash != "before the swap":
        (b.directory / "store").rename(root / "old")
    if crash in ("after the swap", "old store removed"):
        (root / "unpacked").rename(b.directory / "store")
    if crash == "old store removed":
        shutil.rmtree(root / "old")
    assert finish_install(b.directory) == (LINK, b"members")
    assert len(rows(b.directory)) == len(ROWS)


def test_corrupt_note_of_an_installation_is_not_guessed_at(tmp_path: Path) -> None:
    root = tmp_path / "snapshots"
    root.mkdir()
    (root / "installed.json").write_text('{"snapshot": [1, 2, 3, 4, "00", "00"], "crc32": 5}')
    with pytest.raises(StoreDamaged):
        finish_install(tmp_path)


async def test_next_start_removes_what_an_unpacking_that_failed_left(tmp_path: Path) -> None:
    a, b = SnapshotNode(tmp_path / "a"), SnapshotNode(tmp_path / "b")
    source, info = await made(a)
    target = b.open()
    copy(source, target, info, stop=12_000)
    source.close()
    target.close()
    root = b.directory / "snapshots"
    for name in ("unpacked", "old"):
        (root / name).mkdir()
        (root / name / "000009.sst").write_bytes(b"half")
    assert finish_install(b.directory) is None
    assert sorted(path.name for path in root.iterdir()) == ["incoming"]
    assert b.open().begin(info) >= 12_000
    assert finish_install(b.directory, free_bytes=lambda _: 0) is None
    assert not list(root.iterdir()), "a disk that is full needs the room of what was received, too"


async def test_unpacked_snapshot_is_on_the_disk_once(tmp_path: Path) -> None:
    a, b = SnapshotNode(tmp_path / "a"), SnapshotNode(tmp_path / "b")
    source, info = await made(a)
    target = b.open()
    copy(source, target, info)
    target.install(info, lambda _: None)
    await async_wait_until(lambda: b.restarts == 1)
    source.close()
    target.close()
    held = sum(path.stat().st_size for path in (b.directory / "snapshots").rglob("*") if path.is_file())
    assert held < 1.1 * info.size


async def test_snapshot_is_refused_while_there_is_no_space_for_it(tmp_path: Path) -> None:
    a, b = SnapshotNode(tmp_path / "a"), SnapshotNode(tmp_path / "b")
    source, info = await made(a)
    b.free_bytes = info.size
    target = b.open()
    outcome: list[bool] = []
    with logged() as log:
        assert target.begin(info) == info.size, "nothing is to be sent"
    assert [line["free_bytes"] for line in log.lines("snapshot_without_room")] == [info.size]
    target.install(info, outcome.append)
    assert (outcome, b.restarts, b.errors) == ([False], 0, [])
    assert target.is_backing_off
    b.free_bytes = 2**40
    assert not target.is_backing_off
    copy(source, target, info)
    target.install(info, outcome.append)
    await async_wait_until(lambda: b.restarts == 1)
    source.close()
    target.close()


@pytest.mark.parametrize("chunk_bytes", [97, 5_000, 2**24])
async def test_chunks_are_full_however_small_the_files_are(tmp_path, chunk_bytes):
    source, info = await made(SnapshotNode(tmp_path))
    chunks = [source.read(info, offset, chunk_bytes) for offset in range(0, info.size, chunk_bytes)]
    source.close()

    assert sha256(b"".join(chunks)).digest() == info.digest
    assert source.read(info, info.size, chunk_bytes) == b""
