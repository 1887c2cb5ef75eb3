"""Reads pages of the key-value store. It runs on the disk thread, so each page is a consistent snapshot."""

from collections.abc import Iterator

from tq.broker.machine import kv_rows
from tq.broker.machine.kv_rows import FieldRecord, KeyRecord
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE
from tq.errors import StoreDamaged
from tq.messages import KvGet, KvItem, KvKey, KvKeys, KvList, KvPage

PAGE_BYTES_MAX = 1024 * 1024
"""Value bytes per page. A larger value gets a page to itself."""
KEY_BYTES_MAX = 128 * 1024
"""Key bytes per page of keys, which keeps that reply small."""


def read_page(store: Store, request: KvGet) -> KvPage:
    """Read a page of fields. Raises StoreDamaged if a field has no value."""
    items: list[KvItem] = []
    counts: list[int] = []
    size = 0
    for key in request.keys:
        row = store.get(KV_TABLE, kv_rows.key_row(key))
        owner = KeyRecord(0) if row is None else KeyRecord.unpack(row)
        if owner.fields and request.limit:
            start_field = "" if counts else request.start_field
            for field, record in _fields(store, owner.generation, request.field, start_field):
                size += record.value_bytes
                if items and (len(items) == request.limit or size > PAGE_BYTES_MAX):
                    return KvPage(tuple(items), tuple(counts), field)
                value = store.get(KV_TABLE, kv_rows.value_row(owner.generation, field))
                if value is None:
                    raise StoreDamaged(f"field {field!r} of key {key!r} has no value; run `tq-admin verify`")
                items.append(
                    KvItem(key, field, value, record.revision, record.expires_at_ms, record.is_sealed)
                )
        counts.append(owner.fields)
    return KvPage(tuple(items), tuple(counts))


def list_keys(store: Store, request: KvList) -> KvKeys:
    """Read a page of keys. It scans only the rows that it returns, and one more."""
    keys: list[KvKey] = []
    size = 0
    start, stop = kv_rows.key_range(request.prefix, request.start)
    for row_key, row in store.scan(KV_TABLE, start, stop) if start < stop else ():
        size += len(row_key)
        if len(keys) == request.limit or size > KEY_BYTES_MAX:
            return KvKeys(tuple(keys), kv_rows.key_of(row_key))
        record = KeyRecord.unpack(row)
        keys.append(KvKey(kv_rows.key_of(row_key), record.fields, record.value_bytes))
    return KvKeys(tuple(keys))


def _fields(
    store: Store, generation: int, only: str | None, start_field: str
) -> Iterator[tuple[str, FieldRecord]]:
    if only is None:
        for row_key, found in store.scan(KV_TABLE, *kv_rows.field_range(generation, start_field)):
            yield kv_rows.field_of(row_key), FieldRecord.unpack(found)
    elif (row := store.get(KV_TABLE, kv_rows.field_row(generation, only))) is not None:
        yield only, FieldRecord.unpack(row)
