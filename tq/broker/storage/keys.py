"""Key encoding. Tables are scanned in byte order.

Integers are big-endian, so byte order is numeric order. Encoders raise struct.error or OverflowError for a
value that does not fit. A queue type, a (queue, task type) pair, is stored as its number. Sizes are in bytes:

    LIVE, PAYLOAD, EXTRA, RESULT  seq 8
    ATTEMPT                       seq 8 | number 4
    INDEX                         state class 1 | queue type 4 | seq 8
    KIND, COUNT                   queue type 4
    METER                         minute 8
    ENDED, SESSION                id (16 bytes)
    UNIQUE, QUEUE, META           name, UTF-8

EXTRA also holds the key-value store; see `machine.kv_rows`. In a shared table, each key follows the number of
its namespace (4).
"""

from collections.abc import Callable
from struct import Struct

SEQ_BYTES = 8
NAMESPACE_BYTES = 4

_SEQ = Struct(">Q")
_ATTEMPT = Struct(">QI")
_INDEX = Struct(">BIQ")
_INDEX_PREFIX = Struct(">BI")
_QUEUE_TYPE = Struct(">I")


# Bound directly, to save a Python call per row.
seq_key: Callable[[int], bytes] = _SEQ.pack
"""Encodes a task's sequence number as a key of LIVE, PAYLOAD, EXTRA or RESULT."""
index_key: Callable[[int, int, int], bytes] = _INDEX.pack
"""Encodes a key of INDEX from a class of states, the number of a queue and task type, and a sequence
number.
"""


def seq_of(key: bytes) -> int:
    """Return the sequence number that a key of LIVE, PAYLOAD, EXTRA, RESULT or ATTEMPT begins with."""
    return int.from_bytes(key[:SEQ_BYTES], "big")


def attempt_key(seq: int, number: int) -> bytes:
    return _ATTEMPT.pack(seq, number)


def index_of(key: bytes) -> tuple[int, int, int]:
    """Split an index key into (state class, queue type, seq)."""
    state_class, queue_type, seq = _INDEX.unpack(key)
    return state_class, queue_type, seq


def index_range(state_class: int, queue_type: int | None = None) -> tuple[bytes, bytes]:
    """Return the (start, stop) of a scan over one class of states, or one queue and task type in it."""
    if queue_type is None:
        prefix = bytes((state_class,))
    else:
        prefix = _INDEX_PREFIX.pack(state_class, queue_type)
    return prefix, prefix_end(prefix)


def queue_type_key(queue_type: int) -> bytes:
    return _QUEUE_TYPE.pack(queue_type)


def queue_type_of(key: bytes) -> int:
    return int.from_bytes(key, "big")


def namespace_prefix(number: int) -> bytes:
    return number.to_bytes(NAMESPACE_BYTES, "big")


def minute_key(minute: int) -> bytes:
    return _SEQ.pack(minute)


def minute_of(key: bytes) -> int:
    return int.from_bytes(key, "big")


def name_key(name: str) -> bytes:
    """Encode a name as a key of UNIQUE, QUEUE or META. UTF-8 sorts in code point order."""
    return name.encode()


def name_of(key: bytes) -> str:
    return key.decode()


def prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive upper bound of a prefix scan. The prefix must not be all 0xFF."""
    body = prefix.rstrip(b"\xff")
    if not body:
        raise ValueError(f"no key is above every key that begins with {prefix!r}")
    return body[:-1] + bytes((body[-1] + 1,))
