"""The rows of the key-value store. They are read on demand and never held in memory.

They share KV_TABLE with task metadata, behind a first byte that no sequence number has. A column family of
their own would change the format of stored directories.

    t                                      -> Totals
    k | key                                -> KeyRecord
    f | generation 8 | field               -> FieldRecord
    v | generation 8 | field               -> the value, apart so that applying an entry never reads it
    d | due 8 | generation 8 | e | field   -> key; the field expires
    d | due 8 | generation 8 | x           -> the first field left of a deleted key

A key gets a new generation each time it is created. Deleting it therefore takes two writes, however many
fields it has; their rows are reclaimed later.
"""

from struct import Struct
from typing import NamedTuple, Protocol

TOTALS_ROW = b"\xfft"
_KEY, _FIELD, _VALUE, _DUE = b"\xffk", b"\xfff", b"\xffv", b"\xffd"
_EXPIRES, _DELETED = b"e", b"x"
_GENERATION_PREFIX = Struct(">2sQ")
_DUE_PREFIX = Struct(">2sQQc")
_TOTALS, _KEY_RECORD, _FIELD_RECORD = Struct(">QQQQ"), Struct(">QQQ"), Struct(">QQQI?")


class KvRows(Protocol):
    """Reads the rows of the key-value store as of the previous log entry."""

    def kv_row(self, row_key: bytes) -> bytes | None: ...


class Totals(NamedTuple):
    """The key-value store's totals. `due_rows` counts pending expiries and deleted keys not yet reclaimed."""

    keys: int = 0
    fields: int = 0
    value_bytes: int = 0
    due_rows: int = 0

    def pack(self) -> bytes:
        return _TOTALS.pack(*self)

    @classmethod
    def unpack(cls, row: bytes | None) -> Totals:
        return cls() if row is None else cls(*_TOTALS.unpack_from(row))


class KeyRecord(NamedTuple):
    generation: int
    fields: int = 0
    value_bytes: int = 0

    def pack(self) -> bytes:
        return _KEY_RECORD.pack(*self)

    @classmethod
    def unpack(cls, row: bytes) -> KeyRecord:
        return cls(*_KEY_RECORD.unpack_from(row))


class FieldRecord(NamedTuple):
    revision: int
    expires_at_ms: int
    put_id: int
    value_bytes: int
    is_sealed: bool

    def pack(self) -> bytes:
        return _FIELD_RECORD.pack(*self)

    @classmethod
    def unpack(cls, row: bytes) -> FieldRecord:
        return cls(*_FIELD_RECORD.unpack_from(row))

    def is_due(self, now_ms: int) -> bool:
        return 0 < self.expires_at_ms <= now_ms


def key_row(key: str) -> bytes:
    return _KEY + key.encode()


def key_range(prefix: str, start_key: str) -> tuple[bytes, bytes]:
    """Return the (start, stop) of a scan over the keys with a prefix. UTF-8 has no byte 0xff."""
    return key_row(max(prefix, start_key)), key_row(prefix) + b"\xff"


def key_of(row_key: bytes) -> str:
    return row_key[len(_KEY) :].decode()


def field_row(generation: int, field: str) -> bytes:
    return _GENERATION_PREFIX.pack(_FIELD, generation) + field.encode()


def field_range(generation: int, start_field: str) -> tuple[bytes, bytes]:
    """Return the (start, stop) of a scan over a key's fields."""
    return field_row(generation, start_field), field_row(generation + 1, "")


def field_of(row_key: bytes) -> str:
    return row_key[_GENERATION_PREFIX.size :].decode()


def value_row(generation: int, field: str) -> bytes:
    return _GENERATION_PREFIX.pack(_VALUE, generation) + field.encode()


def expiry_row(due_ms: int, generation: int, field: str) -> bytes:
    return _DUE_PREFIX.pack(_DUE, due_ms, generation, _EXPIRES) + field.encode()


def deletion_row(due_ms: int, generation: int) -> bytes:
    return _DUE_PREFIX.pack(_DUE, due_ms, generation, _DELETED)


def due_range(from_ms: int, until_ms: int) -> tuple[bytes, bytes]:
    """Return the (start, stop) of a scan over the expiries and deletions due between two times, inclusive."""
    return expiry_row(from_ms, 0, ""), expiry_row(until_ms + 1, 0, "")


def due_of(row_key: bytes) -> tuple[int, int, str | None]:
    """Decode an expiry row's key as (due time, generation, field). The field is None for a deleted key."""
    _, due_ms, generation, kind = _DUE_PREFIX.unpack_from(row_key)
    return due_ms, generation, row_key[_DUE_PREFIX.size :].decode() if kind == _EXPIRES else None
