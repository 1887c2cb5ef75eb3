"""Deleted history stops counting at once, and its disk space is freed without further writes."""

from contextlib import closing, suppress
from random import Random

import pytest

from tests.support.waiting import wait_until
from tq.broker.storage import keys
from tq.broker.storage.namespace import NamespaceStore
from tq.broker.storage.rocks import FAMILIES, RocksStore, families_at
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


def test_a_shared_table_is_created_with_its_first_row_and_can_be_erased_before_it_exists(tmp_path):
    path = str(tmp_path / "store")
    with closing(RocksStore.open(path, create=True)) as store:
        store.write([(Table.META, b"k", b"v")])
        assert families_at(path) == FAMILIES
        kept, erased = NamespaceStore(store, 1), NamespaceStore(store, 2)
        jobs = [store.prepare(each.place([(Table.COUNT, b"k", b"v")])) for each in (kept, erased)]
        for job in (*jobs, store.prepare([], [erased.prefix])):
            job()

    assert [family.name for family in families_at(path)[len(FAMILIES) :]] == ["ns_count"]
    with closing(RocksStore.open(path, create=False)) as store:
        assert [NamespaceStore(store, number).get(Table.COUNT, b"k") for number in (1, 2)] == [b"v", None]
