"""The sync marker's alternating slots and its corruption handling."""

from pathlib import Path

import pytest

from tq.broker.rocksdb.sync_marker import (
    FILE_NAME,
    NOTE_BYTES_MAX,
    SyncMarker,
    SyncPosition,
    read_sync_marker,
)
from tq.errors import StoreDamaged


def write(directory: Path, count: int) -> None:
    """Record the sequence numbers 1 to `count`."""
    SyncMarker.create(str(directory))
    marker = SyncMarker.open(str(directory))
    for sequence in range(1, count + 1):
        marker.write(SyncPosition(sequence, 5, 100 * sequence, b"note %d" % sequence))
    marker.fsync()
    marker.close()
    marker.close()


def test_a_new_marker_is_empty(tmp_path: Path) -> None:
    write(tmp_path, 0)

    assert read_sync_marker(str(tmp_path))[1] == SyncPosition(0, 0, 0, b"")


@pytest.mark.parametrize("count", [1, 2, 3, 10])
def test_the_last_position_is_read_back_after_reopening(tmp_path: Path, count: int) -> None:
    write(tmp_path, count)

    assert read_sync_marker(str(tmp_path))[1] == SyncPosition(count, 5, 100 * count, b"note %d" % count)
    marker = SyncMarker.open(str(tmp_path))
    marker.write(SyncPosition(99))
    marker.close()
    assert read_sync_marker(str(tmp_path))[1] == SyncPosition(99)


@pytest.mark.parametrize("count", [1, 4, 5])
def test_torn_newest_slot_leaves_the_one_before(tmp_path: Path, count: int) -> None:
    write(tmp_path, count)
    path = tmp_path / FILE_NAME
    content = bytearray(path.read_bytes())
    slot = (count + 1) % 2 * 512  # generations start at 1
    content[slot + 10 : slot + 200] = bytes(190)
    path.write_bytes(content)

    assert read_sync_marker(str(tmp_path))[1].sequence == count - 1


def test_a_marker_that_an_earlier_release_created_is_used(tmp_path: Path) -> None:
    write(tmp_path, 0)
    path = tmp_path / FILE_NAME
    path.write_bytes(path.read_bytes()[512:] + bytes(512))

    marker = SyncMarker.open(str(tmp_path))
    marker.write(SyncPosition(99))
    marker.close()

    assert read_sync_marker(str(tmp_path)) == (2, SyncPosition(99))


def test_a_marker_without_a_valid_slot_is_corruption(tmp_path: Path) -> None:
    write(tmp_path, 3)
    path = tmp_path / FILE_NAME
    path.write_bytes(bytes(1024))

    with pytest.raises(StoreDamaged, match=FILE_NAME):
        SyncMarker.open(str(tmp_path))


def test_missing_marker_is_corruption(tmp_path: Path) -> None:
    with pytest.raises(StoreDamaged, match=FILE_NAME):
        SyncMarker.open(str(tmp_path))


def test_note_that_does_not_fit_is_a_programmers_error(tmp_path: Path) -> None:
    SyncMarker.create(str(tmp_path))
    marker = SyncMarker.open(str(tmp_path))
    with pytest.raises(ValueError, match="does not fit"):
        marker.write(SyncPosition(note=bytes(NOTE_BYTES_MAX + 1)))
    marker.close()


def test_a_changed_bit_in_the_newest_slot_leaves_the_one_before(tmp_path: Path) -> None:
    write(tmp_path, 4)
    path = tmp_path / FILE_NAME
    path.write_bytes(path.read_bytes().replace(b"note 4", b"note 5"))

    assert read_sync_marker(str(tmp_path))[1].sequence == 3
