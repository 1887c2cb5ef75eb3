"""Finds encrypted and offloaded values in the arrays that the broker builds from results."""

import msgpack

from tq.messages.workflows import AS_ARGUMENT
from tq.model.payloads import CALL_WITHOUT_INPUT, ENCRYPTED_PREFIX, FAILURE_PREFIX, OFFLOADED_PREFIX
from tq.workflows.values import is_call_payload, with_input

_RECORDS = (ENCRYPTED_PREFIX, OFFLOADED_PREFIX, FAILURE_PREFIX)
_CALL_WITH_INPUT = b"\x92\x91"
_ARRAY_MARKERS = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_BIN_HEADER_BYTES = {0xC4: 2, 0xC5: 3, 0xC6: 5}


def split_items(data: bytes) -> list[bytes]:
    """Split one msgpack value into array headers and other items. Any other data has no items."""
    unpacker = _unpacker(data)
    try:
        unpacker.skip()
    except ValueError, msgpack.UnpackException:
        return []
    if unpacker.tell() != len(data):
        return []
    unpacker, items = _unpacker(data), []
    while (start := unpacker.tell()) < len(data):
        if data[start] in _ARRAY_MARKERS and not data.startswith(_RECORDS, start):
            unpacker.read_array_header()
        else:
            unpacker.skip()
        items.append(data[start : unpacker.tell()])
    return items


def raw_result(item: bytes, prefix: bytes) -> bytes:
    """Return the contents of a msgpack `bin` item if they start with `prefix`, or else empty bytes.

    The broker wraps a raw handler's result in such an item.
    """
    header = _BIN_HEADER_BYTES.get(item[0])
    return item[header:] if header and item.startswith(prefix, header) else b""


def joined_call(before: bytes, call: bytes) -> bytes | None:
    """Put a chain's previous result into a call that has just been decrypted or downloaded.

    `before` is what the broker stored ahead of the call, with that result if there is one. Returns None if it
    is malformed.
    """
    if before == CALL_WITHOUT_INPUT:
        return call
    if before.startswith(_CALL_WITH_INPUT) and is_call_payload(call):
        return with_input(call, AS_ARGUMENT, before[len(_CALL_WITH_INPUT) :], is_raw=False)
    return None


def _unpacker(data: bytes) -> msgpack.Unpacker:
    unpacker = msgpack.Unpacker(max_buffer_size=len(data))
    unpacker.feed(data)
    return unpacker
