"""Applies committed entries to the machine and writes the resulting rows to the store.

Rows from several entries are buffered and sent to the disk thread as one batch. Replies do not wait for them.
Until a batch is written, look-ups of finished tasks and payloads read it from the buffer.
"""

from __future__ import annotations

import time
from asyncio import AbstractEventLoop, TimerHandle
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from tq.broker.engine.codec import pack_writes, unpack_ended, unpack_metadata, unpack_row
from tq.broker.machine.commands import Command
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.machine import Machine
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.restore import RESTORE_ORDER
from tq.broker.storage import keys
from tq.broker.storage.disk import DiskThread
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE, Table
from tq.errors import StoreDamaged
from tq.task import TaskSpec

FLUSH_SECONDS = 0.2
"""The longest that rows stay buffered. The intermediate rows of a task that ends sooner are not written."""
FLUSH_ROWS = 512
"""A buffer with this many rows is full. Encoding it takes about a millisecond."""
FLUSH_BYTES = 256 * 1024
"""So is one whose log entries had this size."""
FULL_FLUSH_SECONDS = 0.001
"""A full buffer is flushed during the next commit, or after this delay, by which its replies are written."""
RECOVERY_CHUNK_ROWS = 128
"""Rows restored between pauses: about a millisecond of work."""
SYNC_ENTRIES = 5_000
"""Entries applied before the store is synced and the log behind it may be trimmed."""


Row: TypeAlias = tuple[Table, Any, Any]
"""(table, key, value), as in `ApplyResult.writes`."""


def yield_cpu(seconds: float) -> None:
    """Sleep to let other processes run; 0 does nothing. This blocks the loop, so use it only at start-up."""
    if seconds:
        time.sleep(seconds)


class _Batch(NamedTuple):
    """The rows of consecutive entries, ending with the META row, and maps for reading them early."""

    rows: list[Row]
    payloads: dict[int, bytes]
    metadata: dict[int, dict[str, str]]
    archived: dict[bytes, EndedRecord | None]
    kv_rows: dict[bytes, bytes | None]
    member_results: dict[int, bytes]


class WriteBuffer:
    """A view of the store that includes writes that have not reached it yet."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # Oldest first; the last one still takes entries when _is_open.
        self._batches: deque[_Batch] = deque()
        self._is_open = False
        self._is_compactable = False
        self._flushed_seq = 0

    def begin(self, sequence: int) -> None:
        """Start buffering. The store is up to date, and `sequence` is the last number assigned."""
        self._flushed_seq = sequence

    def add(self, outcome: ApplyResult, kv_rows: dict[bytes, bytes | None]) -> None:
        """Buffer the writes of an applied entry. `kv_rows` is a new map of those that `kv_row` must see."""
        if not self._is_open:
            self._is_open = True
            # No copy is needed: nothing else mutates these containers.
            self._batches.append(
                _Batch(
                    outcome.writes,
                    outcome.payloads,
                    outcome.metadata,
                    outcome.archived,
                    kv_rows,
                    outcome.member_results,
                )
            )
            return
        rows, payloads, metadata, archived, buffered_kv_rows, member_results = self._batches[-1]
        self._is_compactable = self._is_compactable or bool(outcome.ended)
        rows.pop()  # the previous META row, which this entry supersedes
        rows += outcome.writes
        payloads.update(outcome.payloads)
        metadata.update(outcome.metadata)
        archived.update(outcome.archived)
        buffered_kv_rows.update(kv_rows)
        member_results.update(outcome.member_results)

    @property
    def buffered_rows(self) -> int:
        return len(self._batches[-1].rows) if self._is_open else 0

    def seal_batch(self) -> list[Row]:
        """Close the open batch, which must exist, and return its rows for writing."""
        self._is_open = False
        rows = self._batches[-1].rows
        if self._is_compactable:
            self._is_compactable = False
            rows = _compacted(rows, self._flushed_seq)
        _, _, meta = rows[-1]
        _, _, self._flushed_seq = meta[:3]
        return rows

    def on_batch_written(self) -> None:
        """Drop the oldest batch, which is now in the store."""
        self._batches.popleft()

    def get(self, task_id: bytes) -> EndedRecord | None:
        """Look up a finished task; implements `Archive.get`."""
        for batch in reversed(self._batches):
            if task_id in batch.archived:
                return batch.archived[task_id]
        value = self._store.get(Table.ENDED, task_id)
        return None if value is None else unpack_ended(value)

    def known(self, task_ids: Sequence[bytes]) -> list[bytes]:
        """Return the ids of finished tasks, possibly including recently removed ones."""
        if len(task_ids) == 1:
            # The common case, for which get_many costs twice as much as get.
            found = [] if self._store.get(Table.ENDED, task_ids[0]) is None else [task_ids[0]]
        elif task_ids:
            values = self._store.get_many(Table.ENDED, task_ids)
            found = [task_id for task_id, value in zip(task_ids, values, strict=True) if value is not None]
        else:
            return []
        for batch in self._batches:
            if batch.archived:
                found.extend(task_id for task_id in task_ids if task_id in batch.archived)
        return found

    def kv_row(self, row_key: bytes) -> bytes | None:
        """Implements `KvRows`."""
        for batch in reversed(self._batches):
            if row_key in batch.kv_rows:
                return batch.kv_rows[row_key]
        return self._store.get(KV_TABLE, row_key)

    def member_result(self, seq: int) -> bytes:
        """Implements `Archive.member_result`."""
        for batch in self._batches:
            if seq in batch.member_results:
                return batch.member_results[seq]
        result = self._store.get(Table.RESULT, keys.seq_key(seq))
        if result is None:
            raise StoreDamaged(f"the result of task number {seq} is missing; run `tq-admin verify`")
        return result

    def payloads(self, seqs: list[int]) -> dict[int, bytes]:
        """seq -> payload of live tasks."""
        found: dict[int, bytes] = {}
        missing: list[int] = []
        for seq in seqs:
            # Newest first, because a debounced send replaces the payload.
            for batch in reversed(self._batches):
                if seq in batch.payloads:
                    found[seq] = batch.payloads[seq]
                    break
            else:
                missing.append(seq)
        if missing:
            values = self._store.get_many(Table.PAYLOAD, [keys.seq_key(seq) for seq in missing])
            for seq, value in zip(missing, values, strict=True):
                if value is None:
                    raise StoreDamaged(f"the payload of task number {seq} is missing; run `tq-admin verify`")
                found[seq] = value
        return found

    def metadata(self, seq: int) -> dict[str, str]:
        for batch in self._batches:
            if seq in batch.metadata:
                return batch.metadata[seq]
        return unpack_metadata(self._store.get(Table.EXTRA, keys.seq_key(seq)))


def _compacted(rows: list[Row], flushed_seq: int) -> list[Row]:
    """Keep the last write per key, and drop deletes of rows that never reached the store."""
    last = {(table, key): record for table, key, record in rows}
    live, index = Table.LIVE, Table.INDEX
    return [
        (table, key, record)
        for (table, key), record in last.items()
        if record is not None
        or not ((table is live and key > flushed_seq) or (table is index and key[2] > flushed_seq))
    ]


class Applier:
    def __init__(
        self,
        store: Store,
        disk: DiskThread,
        loop: AbstractEventLoop,
        *,
        on_synced: Callable[[int], None],
        on_fatal: Callable[[BaseException], None],
        on_version: Callable[[int], None] | None = None,
    ) -> None:
        """on_synced: receives the index up to which the store is durable.
        on_version: receives the cluster version on recovery and when it changes, before any row of the new
        version is written.
        """
        self.buffer = WriteBuffer(store)
        self.machine = Machine(self.buffer)
        self._store = store
        self._disk = disk
        self._loop = loop
        self._buffered_bytes = 0
        self._is_full = False
        self._timer: TimerHandle | None = None
        """Set exactly while rows are buffered."""
        self._on_synced = on_synced
        self._on_fatal = on_fatal
        self._on_version = on_version
        self._version = self.machine.state.version
        self._synced = 0
        self._is_syncing = False
        self._is_live = False

    def recover(self, pause_s: float = 0.0) -> int:
        """Rebuild the machine from the store and return its applied index.

        pause_s: sleep after each millisecond of work, for other nodes that share the CPUs.
        """
        restore = self.machine.restore
        for table in RESTORE_ORDER:
            rows = self._store.scan(table)
            while chunk := list(islice(rows, RECOVERY_CHUNK_ROWS)):
                for key, value in chunk:
                    restore(table, *unpack_row(table, key, value))
                yield_cpu(pause_s)
        self.machine.finish_restore()
        self._report_version()
        self._synced = self.machine.state.index
        return self._synced

    def _report_version(self) -> None:
        self._version = self.machine.state.version
        if self._on_version is not None:
            self._on_version(self._version)

    def apply(self, index: int, now_ms: int, commands: Sequence[Command]) -> ApplyResult:
        outcome = self.machine.apply(index, now_ms, commands)
        if self.machine.state.version != self._version:
            self._report_version()
        if not self._is_live:
            # Write synchronously during replay, which would outrun the disk thread.
            self._store.write(pack_writes(outcome.writes))
            return outcome
        if self._timer is None:
            self._timer = self._loop.call_later(FLUSH_SECONDS, self.flush)
        self.buffer.add(outcome, self.machine.kv.rows | self.machine.state.workflows.rows)
        if index - self._synced >= SYNC_ENTRIES:
            self.sync()
        return outcome

    def count_new(self, tasks: Sequence[TaskSpec]) -> int:
        """Count the tasks whose id and unique key are both unused. May read the store."""
        live, unique = self.machine.state.live_tasks, self.machine.state.unique
        fresh = [spec.task_id for spec in tasks if spec.task_id not in live and spec.unique_key not in unique]
        return len(fresh) - len(set(self.buffer.known(fresh)))

    def count_entry(self, size: int) -> None:
        """Count the bytes of an entry that has been applied, and bring the flush forward if it is needed."""
        if self._timer is None or self._is_full:
            return
        self._buffered_bytes += size
        if self._buffered_bytes >= FLUSH_BYTES or self.buffer.buffered_rows >= FLUSH_ROWS:
            self._is_full = True
            self._timer.cancel()
            self._timer = self._loop.call_later(FULL_FLUSH_SECONDS, self.flush)

    def flush_if_full(self) -> None:
        """Called after a proposal, while the loop waits for the fsync."""
        if self._is_full:
            self.flush()

    def flush(self) -> None:
        """Queue the buffered rows on the disk thread. Jobs queued later see them in the store."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self._buffered_bytes, self._is_full = None, 0, False
            self._disk.call(self._store.prepare(pack_writes(self.buffer.seal_batch())), self._on_written)

    def _on_written(self, result: None | Exception) -> None:
        if isinstance(result, Exception):
            self._on_fatal(result)
            return
        self.buffer.on_batch_written()

    def checkpoint(self, directory: str, done: Callable[[int | Exception], None]) -> None:
        """Copy the store to a new directory. `done` receives the copy's applied index."""
        self.flush()
        index = self.machine.state.index

        def copied(result: None | Exception) -> None:
            done(index if result is None else result)

        self._disk.call(lambda: self._store.checkpoint(directory), copied)

    def finish_replay(self) -> None:
        """Switch to buffered writes on the disk thread."""
        self._is_live = True
        self.buffer.begin(self.machine.state.sequence)

    def sync(self) -> None:
        """Start syncing the store up to the last applied entry; `on_synced` reports completion."""
        index = self.machine.state.index
        if self._is_syncing or index == self._synced:
            return
        self._is_syncing = True
        self.flush()

        def synced(result: None | Exception) -> None:
            self._is_syncing = False
            if isinstance(result, Exception):
                self._on_fatal(result)
                return
            self._synced = index
            self._on_synced(index)

        self._disk.call(self._store.sync, synced)
