"""The rows of a named namespace: those in the shared tables whose keys begin with its number.

The plain tables cannot hold them, because no prefix is free there: task ids are arbitrary bytes.
"""

from collections.abc import Iterable, Iterator, Sequence

from tq.broker.storage import keys as key_format
from tq.broker.storage.store import NodeStore
from tq.broker.tables import SHARED_TABLE_OF, SharedTable, Table


class NamespaceStore:
    """One namespace's rows, as a `Store`."""

    def __init__(self, store: NodeStore, number: int) -> None:
        self._store = store
        self.prefix = key_format.namespace_prefix(number)
        self._end = key_format.prefix_end(self.prefix)

    def get(self, table: Table, key: bytes) -> bytes | None:
        return self._store.get(SHARED_TABLE_OF[table], self.prefix + key)

    def get_many(self, table: Table, keys: Sequence[bytes]) -> list[bytes | None]:
        prefix = self.prefix
        return self._store.get_many(SHARED_TABLE_OF[table], [prefix + key for key in keys])

    def scan(
        self, table: Table, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        prefix, size = self.prefix, len(self.prefix)
        end = self._end if stop is None else prefix + stop
        for key, value in self._store.scan(SHARED_TABLE_OF[table], prefix + start, end, reverse=reverse):
            yield key[size:], value

    def place(
        self, writes: Iterable[tuple[Table, bytes, bytes | None]]
    ) -> list[tuple[SharedTable, bytes, bytes | None]]:
        """Return the namespace's writes as the node's store takes them."""
        prefix, shared = self.prefix, SHARED_TABLE_OF
        return [(shared[table], prefix + key, value) for table, key, value in writes]
