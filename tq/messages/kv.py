"""Messages of the key-value store, which maps (key, field) to bytes."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.messages.requests import LEADER, LINEARIZABLE, LOCAL
from tq.model import limits
from tq.model.bounds import Bounds

_Key: TypeAlias = Annotated[str, Bounds(1, limits.TEXT_CHARS_MAX)]
_Keys: TypeAlias = Annotated[tuple[_Key, ...], Bounds(0, limits.KV_ITEMS_MAX)]


class KvPut(NamedTuple):
    """Write a field, unless it is sealed.

    ttl_ms: 0 keeps it until it is deleted.
    seal: refuse later puts until the field expires or is deleted.
    put_id: a random number by which the broker recognises a resend; 0 for none.
    """

    key: _Key
    field: str
    value: bytes
    ttl_ms: Annotated[int, Bounds(0, limits.KV_TTL_MS_MAX)] = 0
    seal: bool = False
    put_id: int = 0


class KvWritten(NamedTuple):
    """The result of writing a field.

    `written` is false if the field was sealed. `field_count` is the key's, after the put.
    """

    written: bool
    field_count: int


class KvGet(NamedTuple):
    """Read one page: the keys in the order given, and their fields in code point order.

    field: read only this field of each key.
    start_field: where to start in the first key.
    limit: 0 reads only the field counts.
    """

    keys: _Keys
    field: str | None = None
    start_field: str = ""
    limit: Annotated[int, Bounds(0, limits.KV_ITEMS_MAX)] = limits.KV_ITEMS_MAX
    consistency: Annotated[int, Bounds(LOCAL, LINEARIZABLE)] = LEADER


class KvItem(NamedTuple):
    """A stored field. `revision` is higher for every later write; `expires_at_ms` is 0 without a TTL."""

    key: str
    field: str
    value: bytes
    revision: int
    expires_at_ms: int
    sealed: bool


class KvPage(NamedTuple):
    """A page of the fields of some keys.

    `field_counts` has one number per key that was read to its end.

    If keys remain, ask for them with `next_field` as `start_field`.
    """

    items: tuple[KvItem, ...]
    field_counts: tuple[int, ...]
    next_field: str = ""


class KvList(NamedTuple):
    """Read one page of the keys that begin with `prefix`, in code point order, from the key `start`."""

    prefix: str = ""
    start: str = ""
    limit: Annotated[int, Bounds(1, limits.KV_ITEMS_MAX)] = limits.KV_ITEMS_MAX


class KvKey(NamedTuple):
    """A key, its number of fields and the total size of their values."""

    key: str
    field_count: int
    value_bytes: int


class KvKeys(NamedTuple):
    """A page of keys. `next_start` is the `start` of the next page, or empty after the last."""

    keys: tuple[KvKey, ...]
    next_start: str = ""


class KvDelete(NamedTuple):
    """Delete a field, sealed or not. With None, atomically delete all fields of the key."""

    key: _Key
    field: str | None = None


class KvWatch(NamedTuple):
    """Push later changes of these keys to this connection. Follow it with a KvGet for the current values."""

    keys: _Keys


class KvUnwatch(NamedTuple):
    """Stop pushing changes of these keys."""

    keys: _Keys


class KvChange(NamedTuple):
    """A write. `value` is None for a deletion or expiry, and `field` is None if the whole key was deleted."""

    key: str
    field: str | None
    value: bytes | None = None
    revision: int = 0


class KvChanged(NamedTuple):
    """Changes of watched keys, in log order. `stale_keys` had changes that were left out; read them again."""

    changes: tuple[KvChange, ...]
    stale_keys: tuple[str, ...] = ()
