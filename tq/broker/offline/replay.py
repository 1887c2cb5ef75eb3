"""Applies log entries to a store that no broker has open."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tq.broker.engine.commit.applier import Applier
from tq.broker.engine.commit.codec import unpack_entry
from tq.broker.offline.leases import SKIPPED_INDEXES, closing_commands
from tq.broker.replication.journal import records
from tq.broker.storage.disk import DiskThread
from tq.broker.storage.rocks import RocksStore
from tq.object_stores.access import sync_paths


class Replay:
    """Applies entries as a broker does at its start. `state` is that of the namespace `default`."""

    def __init__(self, applier: Applier) -> None:
        self._applier = applier
        self.state = applier.default.machine.state
        self.last_index = applier.recover()

    def apply(self, entry: records.Entry) -> None:
        if records.is_command_entry(entry.data):
            self._applier.apply(entry.index, *unpack_entry(entry.data))
        self.last_index = entry.index

    def end_leases(self) -> int:
        """Apply the last entry of a restore, and return its index. See `tq.broker.offline.leases`."""
        named = {
            number: commands
            for number, partition in sorted(self._applier.named.items())
            if (commands := closing_commands(partition.machine.state))
        }
        self.last_index = self.state.index + SKIPPED_INDEXES
        self._applier.apply(self.last_index, self.state.clock_ms, closing_commands(self.state), named)
        return self.last_index


@contextmanager
def replaying(store_path: Path) -> Iterator[Replay]:
    """Open a store, and make the changes to it durable at the end. Raises TqError or OSError."""

    def stop(error: BaseException) -> None:
        raise error

    with (
        closing(asyncio.new_event_loop()) as loop,
        closing(RocksStore.open(str(store_path), create=False)) as store,
    ):
        # An applier that is not live writes by itself, so neither the loop nor the thread ever runs.
        yield Replay(Applier(store, DiskThread(loop, stop), loop, on_synced=lambda _: None, on_fatal=stop))
    sync_paths(*store_path.iterdir(), store_path)
