"""Task and session ids: 16 bytes internally, UUID strings in public APIs."""

import os
import re
import time
import uuid
from collections.abc import Callable

from tq.errors import BadRequest

ID_BYTES = 16
_ABBREVIATED = r"([0-9a-f-]*)(?:…|\.\.\.)([0-9a-f]{4,})|([0-9a-f]{6}[0-9a-f-]*)(?:…|\.\.\.)?"


def new_id() -> bytes:
    """Generate a UUIDv7 (RFC 9562, section 5.7). Time-ordered ids improve the store's write locality."""
    random = int.from_bytes(os.urandom(10), "big") & _RANDOM_BITS
    return (time.time_ns() // 1_000_000 << 80 | random | _MARKS).to_bytes(ID_BYTES, "big")


def new_ids(count: int, now_ms: int, random_bytes: Callable[[int], bytes]) -> list[bytes]:
    """Generate UUIDv7s like `new_id`, with one call of `random_bytes` in total."""
    random = bytearray(random_bytes(_RANDOM_BYTES * count))
    random[0::_RANDOM_BYTES] = random[0::_RANDOM_BYTES].translate(_AS_VERSION)
    random[2::_RANDOM_BYTES] = random[2::_RANDOM_BYTES].translate(_AS_VARIANT)
    rest, prefix = bytes(random), now_ms.to_bytes(ID_BYTES - _RANDOM_BYTES, "big")
    return [prefix + rest[at : at + _RANDOM_BYTES] for at in range(0, len(rest), _RANDOM_BYTES)]


def random_id() -> bytes:
    """Generate a UUIDv4, which reveals no creation time. Three times faster than `uuid.uuid4`."""
    made = bytearray(os.urandom(ID_BYTES))
    made[6] = made[6] & 0x0F | 0x40
    made[8] = made[8] & 0x3F | 0x80
    return bytes(made)


_RANDOM_BYTES = 10
"""The id's bytes after its 48 bits of time."""
_AS_VERSION = bytes(0x70 | (byte & 0x0F) for byte in range(256))
_AS_VARIANT = bytes(0x80 | (byte & 0x3F) for byte in range(256))
_MARKS = 0x7 << 76 | 0b10 << 62
"""The RFC 9562 version and variant bits."""
_RANDOM_BITS = (1 << 80) - 1 ^ (0xF << 76 | 0b11 << 62)
"""Mask of the bits that are not timestamp, version or variant."""


def to_text(task_id: bytes) -> str:
    """The canonical 36-character UUID text."""
    return f"{task_id[:4].hex()}-{task_id[4:10].hex('-', 2)}-{task_id[10:].hex()}"


def parts_of(text: str) -> tuple[str, str] | None:
    """Parse an abbreviated id, as lists show it, into its beginning and end. None for other text."""
    found = re.fullmatch(_ABBREVIATED, text.lower())
    return None if found is None else (found[1] or found[3] or "", found[2] or "")


def is_abbreviated_by(task_id: bytes, parts: tuple[str, str]) -> bool:
    """Whether `parts` abbreviate a task id. A single part may be the beginning or the end."""
    text, (first, second) = to_text(task_id), parts
    return text.startswith(first) and text.endswith(second) or not second and text.endswith(first)


def from_text(text: str | uuid.UUID) -> bytes:
    """Parse a UUID in either case, with or without hyphens. Raises BadRequest."""
    if isinstance(text, uuid.UUID):
        return text.bytes
    try:
        # Fast path for the usual spellings: four times faster than uuid.UUID.
        digits = text.replace("-", "")
        if len(digits) == 2 * ID_BYTES and len(found := bytes.fromhex(digits)) == ID_BYTES:
            return found
        return uuid.UUID(text.strip()).bytes
    except (ValueError, AttributeError, TypeError) as error:
        raise BadRequest(f"{text!r} is not a task id; a task id is a UUID") from error
