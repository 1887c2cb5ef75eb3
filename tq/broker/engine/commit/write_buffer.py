"""Holds one namespace's applied rows until the store has them, and serves reads from both."""

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

from tq.broker.engine.commit.codec import unpack_ended, unpack_metadata
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.records import EndedRecord
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE, Table
from tq.errors import StoreDamaged

Row: TypeAlias = tuple[Table, Any, Any]
"""One write to the store, as (table, key, value); see `ApplyResult.writes`."""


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
        """Return a row of the key-value store, including buffered writes."""
        for batch in reversed(self._batches):
            if row_key in batch.kv_rows:
                return batch.kv_rows[row_key]
        return self._store.get(KV_TABLE, row_key)

    def member_result(self, seq: int) -> bytes:
        """Return a member's result, including buffered writes."""
        result = self.result(seq)
        if result is None:
            raise StoreDamaged(f"the result of task number {seq} is missing; run `tq-admin verify`")
        return result

    def result(self, seq: int) -> bytes | None:
        """Return a task's result, including buffered writes."""
        for batch in self._batches:
            if seq in batch.member_results:
                return batch.member_results[seq]
        return self._store.get(Table.RESULT, keys.seq_key(seq))

    def payloads(self, seqs: list[int]) -> dict[int, bytes]:
        """Return the payloads of unfinished tasks by sequence number, including buffered writes."""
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
