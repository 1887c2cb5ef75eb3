"""A torn last write in a preallocated WAL never loses an earlier synced write."""

import errno
import os
import shutil
from pathlib import Path
from random import Random

import pytest

from tests.support.background_work import copy_open_database
from tq.broker.replication.journal.rocks import Journal
from tq.broker.rocksdb import preallocation
from tq.broker.rocksdb.files import wal_files
from tq.broker.rocksdb.sync_marker import FILE_NAME
from tq.broker.rocksdb.wal_reader import crc32c, end_of_records
from tq.errors import StoreDamaged

SEED = int(os.environ.get("TQ_TEST_SEED", "1"))
CASES = int(os.environ.get("TQ_TEST_CASES", "12"))
"""Crash images per scenario. Set TQ_TEST_CASES for a longer run."""
SYNCED = 40
SECTOR_BYTES = 512
"""The unit of atomic disk writes."""
PAGE_BYTES = 4096
pytestmark = pytest.mark.usefixtures("linux")

PREALLOCATED_BYTES = 1024**2
"""Less than a broker's, because each crash image is copied and searched."""


@pytest.fixture(autouse=True)
def _small_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preallocation, "PREALLOCATED_BYTES", PREALLOCATED_BYTES)


def entry(index: int) -> bytes:
    """Some entries end in zeros, like the preallocated space."""
    rng = Random(index)
    return rng.randbytes(rng.choice((10, 700, 9_000))) + bytes(rng.choice((0, 3, 5_000)))


class Killed:
    """A preallocated journal before and after its last write."""

    def __init__(self, path: Path, last: bytes, *, starts_at: int | None = None) -> None:
        """`starts_at` is the offset of the last write within a sector."""
        self.path = path
        journal = Journal.open(str(path), create=True)
        for index in range(1, SYNCED + 1):
            journal.append(1, entry(index))
            journal.sync()
            if index == SYNCED // 2:
                journal.flush_sync_marker()
                self.old_witness = (path / FILE_NAME).read_bytes()
                self.old_end = end_of_records(wal_files(str(path))[-1][1])
        self.log = wal_files(str(path))[-1][1]
        if starts_at is not None:
            self._fill(journal, starts_at)
        self.start = end_of_records(self.log)
        self.before = self.log.read_bytes()
        self.marker = (path / FILE_NAME).read_bytes()
        journal.append(1, last)
        journal.sync()
        self.after = self.log.read_bytes()
        self.last_witness = (path / FILE_NAME).read_bytes()
        self.copy = path.with_name("copy")
        copy_open_database(path, self.copy, ignore=shutil.ignore_patterns(self.log.name))
        journal.close()

    def _fill(self, journal: Journal, starts_at: int) -> None:
        """Write two entries, of which the second makes up what is missing."""
        before = end_of_records(self.log)
        journal.append(1, b"f" * SECTOR_BYTES)
        journal.sync()
        end = end_of_records(self.log)
        journal.append(1, b"f" * (SECTOR_BYTES + (starts_at - 2 * end + before) % SECTOR_BYTES))
        journal.sync()

    def opened(self, content: bytes, marker: bytes) -> list[bytes]:
        """Put these into a copy and open it: its entries. Raises StoreDamaged."""
        copy = self.path.with_name("case")
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(self.copy, copy)
        (copy / self.log.name).write_bytes(content.rstrip(b"\0"))
        os.truncate(copy / self.log.name, len(content))
        (copy / FILE_NAME).write_bytes(marker)
        journal = Journal.open(str(copy), create=False)
        try:
            return [journal.entry(index).data for index in range(1, journal.last_index + 1)]
        finally:
            journal.close()


def test_syncs_do_not_change_the_length_of_a_log(tmp_path: Path) -> None:
    killed = Killed(tmp_path / "journal", b"last")

    assert len(killed.before) == len(killed.after) == PREALLOCATED_BYTES


@pytest.mark.parametrize("piece", [SECTOR_BYTES, PAGE_BYTES])
@pytest.mark.parametrize("last_bytes", [600, 20_000, 150_000])
def test_a_torn_write_is_removed_and_earlier_writes_are_kept(
    tmp_path: Path, last_bytes: int, piece: int
) -> None:
    """A power failure keeps any subset of the sectors, and a sync marker up to a second old."""
    killed = Killed(tmp_path / "journal", Random(0).randbytes(last_bytes))
    rng = Random(f"{SEED} {last_bytes} {piece}")
    synced = [entry(index) for index in range(1, SYNCED + 1)]
    changed = [
        place
        for place in range(0, PREALLOCATED_BYTES, piece)
        if killed.before[place : place + piece] != killed.after[place : place + piece]
    ]
    for _ in range(CASES):
        picture = bytearray(killed.before)
        kept = [place for place in changed if rng.random() < rng.choice((0.2, 0.5, 0.9))]
        for place in kept:
            picture[place : place + piece] = killed.after[place : place + piece]

        held = killed.opened(bytes(picture), rng.choice((killed.marker, killed.old_witness)))

        assert held[:SYNCED] == synced, f"TQ_TEST_SEED={SEED}"
        assert len(held) == SYNCED + (len(kept) == len(changed)), f"TQ_TEST_SEED={SEED}"


def test_torn_write_whose_head_lies_across_two_sectors_is_truncated(tmp_path: Path) -> None:
    """Only the header's type byte survives, and the payload looks like record headers."""
    last = b"l" * 600 + bytes(20_000) + b"l"
    killed = Killed(tmp_path / "journal", last, starts_at=SECTOR_BYTES - 6)
    assert killed.start % SECTOR_BYTES == SECTOR_BYTES - 6
    lost = killed.start + 6

    held = killed.opened(killed.before[:lost] + killed.after[lost:], killed.marker)

    assert len(held) == SYNCED + 2


def test_changed_byte_of_what_was_synced_is_corruption_and_nothing_is_truncated(tmp_path: Path) -> None:
    killed = Killed(tmp_path / "journal", Random(0).randbytes(600))
    rng = Random(SEED)
    somewhere = [rng.randrange(len(killed.after.rstrip(b"\0"))) * 8 + rng.randrange(8) for _ in range(CASES)]
    length_and_type = range((killed.start + 4) * 8, (killed.start + 7) * 8)
    for bit in (*somewhere, *length_and_type):
        damaged = bytearray(killed.after)
        damaged[bit // 8] ^= 1 << bit % 8

        with pytest.raises(StoreDamaged):
            killed.opened(bytes(damaged), killed.last_witness)

        assert (tmp_path / "case" / killed.log.name).read_bytes() == damaged, (
            f"bit {bit}, TQ_TEST_SEED={SEED}"
        )


def test_more_than_one_write_is_never_taken_for_a_torn_one(tmp_path: Path) -> None:
    """After a power failure the sync marker may lag by a second, and a page of that second is lost."""
    killed = Killed(tmp_path / "journal", Random(0).randbytes(100_000))
    page = (killed.old_end // PAGE_BYTES + 1) * PAGE_BYTES
    damaged = killed.after[:page] + bytes(PAGE_BYTES) + killed.after[page + PAGE_BYTES :]

    with pytest.raises(StoreDamaged):
        killed.opened(damaged, killed.old_witness)

    assert (tmp_path / "case" / killed.log.name).read_bytes() == damaged


def test_failed_preallocation_returns_the_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_out(descriptor: int, start: int, size: int) -> None:
        """Allocate part of the space before failing, as ext4 does."""
        os.ftruncate(descriptor, start + size // 2)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "posix_fallocate", run_out)

    killed = Killed(tmp_path / "journal", b"last")

    assert len(killed.after) < PREALLOCATED_BYTES // 2


def test_checksum_is_crc32c() -> None:
    """Test vectors from RFC 3720, appendix B.4, and the standard check value."""
    assert crc32c(bytes(32)) == 0x8A9136AA
    assert crc32c(b"\xff" * 32) == 0x62A8AB43
    assert crc32c(bytes(range(32))) == 0x46DD794E
    assert crc32c(b"123456789") == 0xE3069283
