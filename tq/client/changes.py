"""Merges pushes and reads of watched keys into one sequence of changes, without I/O."""

from collections.abc import Iterable
from typing import NamedTuple

from tq.messages import KvChange, KvGet, KvItem, KvPage


class Change(NamedTuple):
    """A field's new value, or None if it was deleted or has expired."""

    key: str
    field: str
    value: bytes | None


class KeyView:
    """What one watch has been told about one key: the revision of each field.

    The broker pushes a change before any read reply that includes it. A field that a push changed during a
    read is therefore up to date already, and the read may be older.
    """

    __slots__ = ("_is_replaced", "_key", "_revisions", "_settled")

    def __init__(self, key: str) -> None:
        self._key = key
        self._revisions: dict[str, int] = {}
        # During a read, the fields that it or a push has covered.
        self._settled: set[str] | None = None
        self._is_replaced = False

    def on_push(self, change: KvChange) -> list[Change]:
        if change.field is None:
            self._is_replaced = True
            return self._remove(self._revisions)
        if self._settled is not None:
            self._settled.add(change.field)
        if change.value is None:
            return self._remove([change.field])
        return self._update(change.field, change.value, change.revision)

    def begin_read(self) -> None:
        self._settled, self._is_replaced = set(), False

    def on_item(self, item: KvItem) -> list[Change]:
        assert self._settled is not None, "items belong to a read"
        if self._is_replaced or item.field in self._settled:
            return []
        self._settled.add(item.field)
        return self._update(item.field, item.value, item.revision)

    def end_read(self) -> list[Change]:
        """Report the fields that have disappeared."""
        settled, self._settled = self._settled or set(), None
        return self._remove(field for field in self._revisions if field not in settled)

    def _update(self, field: str, value: bytes, revision: int) -> list[Change]:
        if self._revisions.get(field) == revision:
            return []
        self._revisions[field] = revision
        return [Change(self._key, field, value)]

    def _remove(self, fields: Iterable[str]) -> list[Change]:
        return [Change(self._key, field, None) for field in list(fields) if self._revisions.pop(field, 0)]


def next_read(request: KvGet, page: KvPage) -> KvGet | None:
    """Return the request for the next page, or None after the last."""
    keys = request.keys[len(page.field_counts) :]
    return request._replace(keys=keys, start_field=page.next_field) if keys else None
