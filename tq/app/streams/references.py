"""Lets a run find values that an earlier run emitted. A *note* is a set of item numbers, stored as bytes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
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


def pack_note(numbers: Sequence[int], pauses: Mapping[int, int] | None = None) -> bytes:
    """Use the first number and a bitmap, since concurrent steps interleave their values.

    pauses: see `LateValues`. Release 0.3.0 cannot read a note that has them.
    """
    first = min(numbers, default=0)
    bitmap = bytearray((max(numbers, default=0) - first) // 8 + 1)
    for number in numbers:
        byte, bit = divmod(number - first, 8)
        bitmap[byte] |= 1 << bit
    note: bytes = msgpack.packb((first, bitmap, *(pauses or {}).items()))
    return note


def unpack_note(note: bytes) -> list[int]:
    first, bitmap, *_ = msgpack.unpackb(note)
    return [first + 8 * at + bit for at, byte in enumerate(bitmap) for bit in range(8) if byte >> bit & 1]


def unpack_pauses(note: bytes) -> list[tuple[int, int]]:
    return [(name, pause_ms) for name, pause_ms in msgpack.unpackb(note)[2:]]


def first_of_note(note: bytes) -> int:
    first: int = msgpack.unpackb(note)[0]
    return first


def count_note(note: bytes) -> int:
    return int.from_bytes(msgpack.unpackb(note)[1]).bit_count()


class NoteReader:
    """Reads the values that notes refer to. It keeps the last page, since the next note is likely on it."""

    def __init__(self, task_id: bytes) -> None:
        self._task_id = task_id
        self._page: tuple[int, Sequence[bytes]] = 0, ()

    def read(self, numbers: Iterable[int]) -> Exchange[list[bytes]]:
        found: list[bytes] = []
        for number in numbers:
            first, values = self._page
            if not first <= number < first + len(values):
                first, values = self._page = number, (yield request(ReadStream(self._task_id, number))).values
            found.append(values[number - first])
        return found


def read_child(child_id: bytes, after: int) -> Exchange[tuple[list[bytes], int, bool]]:
    """Return a stream's values after an item and after any marker, its length, and whether there was one."""
    values: list[bytes] = []
    is_restarted, total = False, None
    while total is None or after < total:
        page = yield request(ReadStream(child_id, after))
        if page.restarted_attempt:
            values, is_restarted = [], True
        values += page.values
        after, total = after + page.item_count, page.total if total is None else total
    return values, after, is_restarted
