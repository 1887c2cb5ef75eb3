"""Lets a run find values that an earlier run emitted. A *note* is a set of item numbers, stored as bytes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgpack

from tq.app.steps.exchanges import Exchange, request
from tq.messages import ReadStream


class Checkpoint(NamedTuple):
    """What a run that ends in a wait leaves for the next.

    waits: checksums of the waits that it ends at.
    note: the values since the last restart marker that were emitted outside steps.
    """

    waits: Sequence[int]
    note: bytes

    def pack(self) -> bytes:
        packed: bytes = msgpack.packb(self)
        return packed

    @classmethod
    def unpack(cls, packed: bytes) -> Checkpoint:
        return cls(*msgpack.unpackb(packed))


def pack_note(numbers: Sequence[int]) -> bytes:
    """Use the first number and a bitmap, since concurrent steps interleave their values."""
    first = min(numbers, default=0)
    bitmap = bytearray((max(numbers, default=0) - first) // 8 + 1)
    for number in numbers:
        byte, bit = divmod(number - first, 8)
        bitmap[byte] |= 1 << bit
    note: bytes = msgpack.packb((first, bitmap))
    return note


def unpack_note(note: bytes) -> list[int]:
    first, bitmap = msgpack.unpackb(note)
    return [first + 8 * at + bit for at, byte in enumerate(bitmap) for bit in range(8) if byte >> bit & 1]


def read_values(task_id: bytes, numbers: Iterable[int]) -> Exchange[list[bytes]]:
    """numbers: those of values, in ascending order."""
    found: list[bytes] = []
    first, values = 0, ()
    for number in numbers:
        if number >= first + len(values):
            first, values = number, (yield request(ReadStream(task_id, number))).values
        found.append(values[number - first])
    return found
