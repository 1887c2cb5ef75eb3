"""The storage interface: ordered byte keys in named tables, written in atomic batches.

The contract, checked by `tests/integration/conformance`:
- `write` is atomic across tables and visible to the next read, but not durable until `sync` returns.
- Batches become durable in order: after a crash the store holds a prefix of them.
- Only the store's thread calls `write`, `sync` and `checkpoint`, which may block. Any thread may read.
- Corruption raises StoreDamaged with its location, and is never reported as a missing key.
- A failed write or sync raises OSError, as does every later one. The process is expected to stop.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from tq.broker.tables import SHARED_TABLE_OF, AnyTable, Table

HISTORY_TABLES = (Table.ENDED, Table.RESULT, Table.ATTEMPT, Table.PAYLOAD, Table.EXTRA, Table.INDEX)
"""The tables that grow with the number of stored tasks."""
SHARED_HISTORY_TABLES = tuple(SHARED_TABLE_OF[table] for table in HISTORY_TABLES)


class Write(NamedTuple):
    """One change. value None deletes the key."""

    table: AnyTable
    key: bytes
    value: bytes | None


Batch: TypeAlias = Sequence[tuple[AnyTable, bytes, bytes | None]]


class Store(Protocol):
    """The rows of one namespace, as the engine reads them."""

    def get(self, table: Table, key: bytes) -> bytes | None: ...

    def get_many(self, table: Table, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values in the order of the keys."""
        ...

    def scan(
        self, table: Table, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Lazily yield the rows with start <= key < stop. A `stop` of None means the end of the table.

        Concurrent writes may or may not be visible. Do not keep the iterator longer than needed.
        """
        ...


class NodeStore(Protocol):
    """All of a node's rows. It is also the `Store` of the namespace `default`."""

    def get(self, table: AnyTable, key: bytes) -> bytes | None: ...

    def get_many(self, table: AnyTable, keys: Sequence[bytes]) -> list[bytes | None]: ...

    def scan(
        self, table: AnyTable, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]: ...

    def write(self, batch: Batch) -> None:
        """Apply the batch atomically. The last write to a key wins."""
        ...

    def prepare(self, batch: Batch, erased: Sequence[bytes] = ()) -> Callable[[], None]:
        """Return a job, to be called once, that writes the batch.

        The CPU-bound encoding happens here, on any thread, so the job holds the GIL only briefly.

        erased: key prefixes, whose rows the same atomic write deletes from every shared table. The batch
        must not contain such rows.
        """
        ...

    def sync(self) -> None:
        """Make all earlier writes durable."""
        ...

    def checkpoint(self, directory: str) -> None:
        """Write a consistent copy, which can be opened as a store, to a new directory."""
        ...

    def history_bytes(self, tasks: int, shared_tasks: int = 0) -> int:
        """Estimate the disk usage of history once deleted rows are reclaimed.

        tasks, shared_tasks: how many are stored in HISTORY_TABLES, and in SHARED_HISTORY_TABLES.
        """
        ...

    def close(self) -> None:
        """Sync and close. Idempotent."""
        ...
