"""Deleted history stops counting at once, and its disk space is freed without further writes."""

from contextlib import closing, suppress
from random import Random

import pytest

from tests.support.waiting import wait_until
from tq.broker.storage import keys
from tq.broker.storage.namespace import NamespaceStore
from tq.broker.storage.rocks import FAMILIES, SHARED_FAMILIES, RocksStore, families_at
from tq.broker.tables import Table

ROWS, ROW_BYTES = 2_000, 10_000


def table_file_bytes(directory):
    total = 0
    for path in directory.glob("*.sst"):
        with suppress(FileNotFoundError):  # a compaction has just deleted it
            total += path.stat().st_size
    return total


def test_deleted_rows_leave_the_estimate_at_once_and_the_disk_by_themselves(tmp_path):
    rng = Random(1)
    with closing(RocksStore.open(str(tmp_path / "store"), create=True)) as store:
        store.write([(Table.PAYLOAD, keys.seq_key(seq), rng.randbytes(ROW_BYTES)) for seq in range(ROWS)])
        store.checkpoint(str(tmp_path / "flushes"))
        assert store.history_bytes(ROWS) == pytest.approx(ROWS * ROW_BYTES, rel=0.05)

        # Purging short-lived tasks deletes rows that never reached a file.
        store.write([(Table.PAYLOAD, keys.seq_key(ROWS + seq), None) for seq in range(ROWS)])
        assert store.history_bytes(ROWS) == pytest.approx(ROWS * ROW_BYTES, rel=0.05)

        store.write([(Table.PAYLOAD, keys.seq_key(seq), None) for seq in range(ROWS * 3 // 4)])
        assert store.history_bytes(ROWS // 4) == pytest.approx(ROWS * ROW_BYTES / 4, rel=0.05)
        store.sync()

        wait_until(lambda: table_file_bytes(tmp_path / "store") < ROWS * ROW_BYTES / 3)
        assert store.history_bytes(ROWS // 4) == pytest.approx(ROWS * ROW_BYTES / 4, rel=0.05)


def test_erased_namespace_leaves_the_disk_by_itself(tmp_path):
    rng = Random(1)
    with closing(RocksStore.open(str(tmp_path / "store"), create=True)) as store:
        rows = NamespaceStore(store, 1)
        store.write(
            rows.place((Table.RESULT, keys.seq_key(n), rng.randbytes(ROW_BYTES)) for n in range(ROWS))
        )
        store.checkpoint(str(tmp_path / "copy"))  # flushes
        assert store.history_bytes(0, ROWS) == pytest.approx(ROWS * ROW_BYTES, rel=0.05)

        store.prepare([], [rows.prefix])()

        wait_until(lambda: table_file_bytes(tmp_path / "store") < ROW_BYTES * 10)


def test_shared_tables_are_created_with_their_first_row_and_completed_after_a_crash(tmp_path):
    path = str(tmp_path / "store")
    with closing(RocksStore.open(path, create=True)) as store:
        store.write([(Table.META, b"k", b"v")])
        assert families_at(path) == FAMILIES
        store._database.add_families(SHARED_FAMILIES[:3])

    with closing(RocksStore.open(path, create=False)) as store:
        store.write(NamespaceStore(store, 1).place([(Table.COUNT, b"k", b"v")]))

    assert families_at(path) == FAMILIES + SHARED_FAMILIES
    with closing(RocksStore.open(path, create=False)) as store:
        assert NamespaceStore(store, 1).get(Table.COUNT, b"k") == b"v"
