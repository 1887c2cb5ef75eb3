"""Real write stalls of each kind: no write holds the GIL during one, and none is lost or reordered."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.support.background_work import resume, stop_compactions, stop_flushes, stopped
from tests.support.waiting import DEADLINE_S, wait_until
from tq.broker.replication.journal.rocks import ENTRIES, Journal
from tq.broker.rocksdb.database import Database
from tq.broker.rocksdb.options import LEVEL_0_FILES_NEAR_STALL, MEMTABLES_NEAR_STALL, Family
from tq.broker.rocksdb.stalls import WriteStalled
from tq.broker.storage.rocks import RocksStore
from tq.broker.tables import SHARED_TABLE_OF, Table

SMALL_MEMTABLES = {"write_buffer_size": "65536"}
EAGER = {"level0_file_num_compaction_trigger": "1"}
STALLS = {
    "memtables delay": (stop_flushes, {}),
    "memtables stop": (stop_flushes, {"max_write_buffer_number": "2"}),
    "level 0 delay": (stop_compactions, EAGER | {"level0_slowdown_writes_trigger": "2"}),
    "level 0 stop": (
        stop_compactions,
        EAGER | {"level0_slowdown_writes_trigger": "2", "level0_stop_writes_trigger": "2"},
    ),
    "pending compactions delay": (stop_compactions, EAGER | {"soft_pending_compaction_bytes_limit": "1"}),
    "pending compactions stop": (stop_compactions, EAGER | {"hard_pending_compaction_bytes_limit": "1"}),
}
VALUE = os.urandom(100_000)


def stall(database, name, options):
    """Write until RocksDB refuses. Unless flushes are stopped, a row reaches level 0 before the next."""
    family = database.families[name]
    family.set_options(SMALL_MEMTABLES | options)
    for _ in range(20):
        try:
            database.put(family, b"", VALUE)
        except WriteStalled:
            return
        if "level0_file_num_compaction_trigger" in options:
            wait_until(lambda: not family.property_int_value("rocksdb.num-immutable-mem-table"))
    pytest.fail("RocksDB did not stall")


@pytest.mark.parametrize("kind", STALLS)
def test_a_write_to_the_store_waits_out_a_stall_while_other_threads_run(tmp_path, kind):
    stop, options = STALLS[kind]
    with closing(RocksStore.open(str(tmp_path), create=True)) as store, ThreadPoolExecutor(1) as thread:
        with stopped(stop):
            stall(store._database, Table.PAYLOAD.value, options)
            assert store.is_near_stall
            # Of the writes that RocksDB delays, it charges each for the size of the one before.
            thread.submit(store.prepare([(Table.PAYLOAD, b"a", 10 * VALUE)]))
            written = thread.submit(store.prepare([(Table.LIVE, b"b", b"c")]))
            wait_until(lambda: store.stalled_s)
            assert kind.endswith("delay") or store.get(Table.PAYLOAD, b"a") is None
        written.result(DEADLINE_S)
    with closing(RocksStore.open(str(tmp_path), create=False)) as store:
        assert (store.get(Table.PAYLOAD, b"a"), store.get(Table.LIVE, b"b")) == (10 * VALUE, b"c")


def test_a_namespace_is_erased_by_a_write_that_was_stalled(tmp_path):
    shared = SHARED_TABLE_OF[Table.LIVE]
    with closing(RocksStore.open(str(tmp_path), create=True)) as store, ThreadPoolExecutor(1) as thread:
        store.write([(shared, b"1a", b"erased"), (shared, b"2a", b"kept")])
        with stopped(stop_flushes):
            stall(store._database, Table.PAYLOAD.value, STALLS["memtables stop"][1])
            written = thread.submit(store.prepare([], [b"1"]))
            wait_until(lambda: store.stalled_s)
        written.result(DEADLINE_S)
        assert list(store.scan(shared)) == [(b"2a", b"kept")]


def test_a_stalled_journal_keeps_its_changes_in_order_and_counts_none_as_durable(tmp_path):
    with closing(Journal.open(str(tmp_path), create=True)) as journal, ThreadPoolExecutor(1) as thread:
        with stopped(stop_flushes):
            stall(journal._database, ENTRIES, STALLS["memtables stop"][1])
            journal.append(1, b"replaced")
            assert not journal.sync_unless_stalled()
            journal.truncate_from(1)
            journal.append(2, b"first")
            journal.set_term(2, "n1")
            assert not journal.sync_unless_stalled()
            synced = thread.submit(journal.sync)
            wait_until(lambda: journal.stalled_s)
            journal.append(2, b"second")
            assert (synced.done(), journal._durable_index()) == (False, 0)
        synced.result(DEADLINE_S)
    with closing(Journal.open(str(tmp_path), create=False)) as journal:
        entries = journal.read(1, entries_max=10, bytes_max=1_000)
        assert ([each.data for each in entries], journal.voted_for) == ([b"first", b"second"], "n1")


@pytest.mark.parametrize(
    ("stop", "count"), [(stop_flushes, MEMTABLES_NEAR_STALL), (stop_compactions, LEVEL_0_FILES_NEAR_STALL)]
)
def test_a_database_is_near_a_stall_while_it_still_takes_writes(tmp_path, stop, count):
    database = Database.open(str(tmp_path), (Family("rows"),), create=True, cache_bytes=1024**2)
    rows = database.families["rows"]
    with closing(database), stopped(stop):
        for _ in range(count):
            assert not database.is_near_stall
            database.put(rows, b"key", b"value")
            rows.flush(wait=stop is stop_compactions)
        assert database.is_near_stall
        for _ in range(10):
            database.put(rows, b"key", VALUE)
        resume()
        wait_until(lambda: not database.is_near_stall)


HUNG_FLUSH = """
import os, sys, time
from tq.broker.rocksdb.database import Database
from tq.broker.rocksdb.options import Family
hung, other = (Database.open(path, [Family("rows")], create=True, cache_bytes=1) for path in sys.argv[1:])
for number in range(100):
    os.mkfifo(f"{hung.path}/{number:06}.sst")  # opening it never returns
hung.put(hung.families["rows"], b"key", b"value")
hung.families["rows"].flush(wait=False)
while not hung.families["rows"].property_int_value("rocksdb.num-running-flushes"):
    time.sleep(0.001)
other.put(other.families["rows"], b"key", b"value")
other.families["rows"].flush()
os._exit(0)
"""


@pytest.mark.usefixtures("linux")
def test_a_flush_does_not_wait_for_that_of_the_other_database(tmp_path):
    subprocess.run(
        [sys.executable, "-c", HUNG_FLUSH, tmp_path / "a", tmp_path / "b"], check=True, timeout=DEADLINE_S
    )
