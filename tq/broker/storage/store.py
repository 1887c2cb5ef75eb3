"""The storage interface: ordered byte keys in named tables, written in atomic batches.

The contract, checked by `tests/integration/conformance`:
- `write` is atomic across tables and visible to the next read, but not durable until `sync` returns.
- Batches become durable in order: after a crash the store holds a prefix of them.
- Only the disk thread calls `write`, `sync` and `checkpoint`. Any thread may read.
- Corruption raises StoreDamaged with its location, and is never reported as a missing key.
- A failed write or sync raises OSError, as does every later one. The process is expected to stop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol

from tq.broker.tables import Table

HISTORY_TABLES = (Table.ENDED, Table.RESULT, Table.ATTEMPT, Table.PAYLOAD, Table.EXTRA, Table.INDEX)
"""The tables that grow with the number of stored tasks."""


class Write(NamedTuple):
    """One change. value None deletes the key."""

    table: Table
    key: bytes
    value: bytes | None


class Store(Protocol):
    def get(self, table: Table, key: bytes) -> bytes | None: ...

    def get_many(self, table: Table, keys: Sequence[bytes]) -> list[bytes | None]:
        """Values in the order of keys."""
        ...

    def scan(
        self, table: Table, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Lazily yield the rows with start <= key < stop. A `stop` of None means the end of the table.

        Concurrent writes may or may not be visible. Do not keep the iterator longer than needed.
        """
        ...

    def write(self, batch: Sequence[Write | tuple[Table, bytes, bytes | None]]) -> None:
        """Apply the batch atomically. The last write to a key wins."""
        ...

    def prepare(self, batch: Sequence[Write | tuple[Table, bytes, bytes | None]]) -> Callable[[], None]:
        """Return a job, to be called once, that writes the batch.

        The CPU-bound encoding happens here, on any thread, so the job holds the GIL only briefly.
        """
        ...

    def sync(self) -> None:
        """Make all earlier writes durable."""
        ...

    def checkpoint(self, directory: str) -> None:
        """Write a consistent copy, which can be opened as a store, to a new directory."""
        ...

    def history_bytes(self, tasks: int) -> int:
        """Estimate the disk usage of HISTORY_TABLES with this many tasks, once deleted rows are reclaimed."""
        ...

    def close(self) -> None:
        """Sync and close. Idempotent."""
        ...
