"""A store gathers no small table files. Each of them slows every start, backup and snapshot."""

from contextlib import closing

import pytest

from tests.support.waiting import wait_until
from tq.broker.rocksdb import options
from tq.broker.rocksdb.database import Database
from tq.broker.storage.keys import namespace_prefix, seq_key
from tq.broker.storage.rocks import CACHE_BYTES, FAMILIES, RocksStore
from tq.broker.tables import SHARED_TABLE_OF, SharedTable, Table


@pytest.mark.parametrize("small_disk_bytes", [0, 2**63], ids=["large disk", "small disk"])
def test_few_rows_in_every_table_cause_no_flush(tmp_path, monkeypatch, small_disk_bytes):
    monkeypatch.setattr(options, "SMALL_DISK_BYTES", small_disk_bytes)
    tables, rows = [*Table, *SharedTable], 400
    database = Database.open(str(tmp_path), FAMILIES, create=True, cache_bytes=CACHE_BYTES)
    with closing(RocksStore(database)) as store:
        for seq in range(rows):
            store.write([(table, seq_key(seq), bytes(200)) for table in tables])

        in_memory = {
            name: family.property_int_value("rocksdb.num-entries-active-mem-table")
            for name, family in database.families.items()
        }
        assert in_memory == {table.value: rows for table in tables}


def test_deleted_namespace_leaves_no_file(tmp_path):
    table, prefix = SHARED_TABLE_OF[Table.KIND], namespace_prefix(1)
    database = Database.open(str(tmp_path), FAMILIES, create=True, cache_bytes=CACHE_BYTES)
    with closing(RocksStore(database)) as store:
        store.write([(table, prefix + seq_key(1), b"row")])
        store.prepare([], erased=[prefix])()
        family = database.families[table.value]
        family.flush()

        wait_until(lambda: family.property_int_value("rocksdb.live-sst-files-size") == 0)
