"""Opens data directories as a broker does."""

from pathlib import Path

from tq.broker.replication.journal.rocks import Journal
from tq.broker.storage.data_dir import DataDir
from tq.broker.storage.rocks import RocksStore
from tq.clock import ManualClock


def open_dir(path: Path) -> DataDir:
    return DataDir.open(path, ManualClock())


def first_start(path: Path) -> str:
    """Open everything as a broker does, close it, and return the node's uuid."""
    directory = open_dir(path)
    RocksStore.open(directory.store_path, create=directory.is_new).close()
    Journal.open(directory.journal_path, create=directory.is_new).close()
    directory.mark_used()
    directory.close()
    return directory.node_uuid
