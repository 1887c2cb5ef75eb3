"""How RocksDB frames the records of its logs, the write-ahead logs and the manifest alike.

A file is blocks of 32 KiB. A fragment = checksum 4 | length 2 | type 1 | payload, little-endian; what is left of a
block under 7 bytes is padding. A record = one full fragment, or first, middle ..., last
(github.com/facebook/rocksdb/wiki/Write-Ahead-Log-File-Format; unchanged since 2012 but for new record types).

Mostly the framing is read here: the checksums are RocksDB's to verify, and it does. What it does not is to complain
about a record that seems to go on behind the end of the file, be it that the file was cut or a length changed.

Reading RocksDB's write-ahead logs before RocksDB does, to see whether something between them is missing.

RocksDB checks the checksum of every record it replays, but under the mode that tolerates a torn end it also takes
the missing end of an *older* log for a crash, and goes on with the next log: a hole, and no word about it. Every
record begins with the sequence number of its first change (8 bytes) and the number of changes (4), so holes show:
each must begin where the one before ended. A log without records, or with a torn end, is no hole as long as what
follows goes on from there: that is what a full disk leaves.

CRC-32C (Castagnoli), as RocksDB's logs have it. In Python, byte by byte: 5 MB/s, for a record now and then.
"""

from __future__ import annotations

import mmap
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from struct import Struct
from typing import NamedTuple

from tq.broker.rocksdb.files import wal_files
from tq.errors import StoreDamaged

_POLYNOMIAL = 0x82F63B78
"""Reversed; RFC 3720, appendix B.4, has test values."""
_MASK = 0xA282EAD8
"""Added to a rotated checksum, so that data with a checksum in it can be given one (RocksDB's `util/crc32c.h`)."""


def _entry(byte: int) -> int:
    for _ in range(8):
        byte = byte >> 1 ^ (_POLYNOMIAL if byte & 1 else 0)
    return byte


_TABLE = tuple(map(_entry, range(256)))


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _TABLE[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def masked_crc32c(data: bytes) -> int:
    """As it stands in a log."""
    crc = crc32c(data)
    return ((crc >> 15 | crc << 17) + _MASK) & 0xFFFFFFFF


HEAD_BYTES = 12

_BLOCK_BYTES = 32 * 1024
_FRAGMENT = Struct("<IHB")
_TORN = -1
_PADDING = 0
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4
_RECYCLED_TYPES = range(5, 9)
"""Only written when logs are recycled, which is never asked for."""
_METADATA_TYPES_MIN = 9
"""From here on (compression, time stamps, predecessor) a fragment says something about the log, not about data."""


class Record(NamedTuple):
    """head: the first HEAD_BYTES of it, or less if it is shorter. stop: where in the file it ends."""

    head: bytes
    stop: int


def records(path: Path) -> Iterator[Record]:
    """The whole records of a log. Ends where one begins that is not whole; raises StoreDamaged where none can be."""
    if path.stat().st_size == 0:
        return
    with _mapped(path) as content:
        head = b""
        is_inside = False
        for kind, start, stop in _fragments(content, path):
            if kind == _TORN:
                return
            if is_inside != (kind in (_MIDDLE, _LAST)):
                raise corruption_at(path, start, "records run into each other")
            if not is_inside:
                head = b""
            head += content[start : min(stop, start + HEAD_BYTES - len(head))]
            is_inside = kind in (_FIRST, _MIDDLE)
            if not is_inside:
                yield Record(head, stop)


def end_of_records(path: Path) -> int:
    """Where the last whole record of a log ends. Raises StoreDamaged when there is something that cannot be."""
    last = deque(records(path), maxlen=1)
    return last[0].stop if last else 0


def is_intact(path: Path, start: int, stop: int) -> bool:
    """Whether the record between these two places is without a gap and its checksums are right.

    start: where the record before ends. Slow, 5 MB/s: RocksDB looks at all of them when it opens a log.
    """
    place = start
    with _mapped(path) as content:
        for _, begin, end in _fragments(content, path, start):
            if _next_fragment(place) + _FRAGMENT.size != begin or not _is_right(content, begin, end):
                return False
            place = end
            if place >= stop:
                break
    return place == stop


def has_later_record(path: Path, place: int) -> bool:
    """Whether a record begins in a block behind that of the fragment that follows `place`."""
    first = _next_fragment(place) // _BLOCK_BYTES + 1
    with _mapped(path) as content:
        blocks = range(first * _BLOCK_BYTES, len(content), _BLOCK_BYTES)
        return any(_begins_record(content, path, block) for block in blocks)


def _begins_record(content: mmap.mmap, path: Path, block: int) -> bool:
    """Whether a record begins in this block, whatever surrounds it: every block begins with a fragment."""
    if not content[block : block + _BLOCK_BYTES].strip(b"\0"):
        return False
    with suppress(StoreDamaged):
        for kind, start, stop in _fragments(content, path, block):
            if start > block + _BLOCK_BYTES or kind == _TORN:
                break
            if kind in (_FULL, _FIRST) and _is_right(content, start, stop):
                return True
    return False


def _is_right(content: mmap.mmap, start: int, stop: int) -> bool:
    """Whether the checksum of the fragment with this payload is."""
    checksum, _, _ = _FRAGMENT.unpack_from(content, start - _FRAGMENT.size)
    return bool(checksum == masked_crc32c(content[start - 1 : stop]))


def corruption_at(path: Path, place: int, what: str) -> StoreDamaged:
    return StoreDamaged(f"{path} is damaged at byte {place}: {what}")


@contextmanager
def _mapped(path: Path) -> Iterator[mmap.mmap]:
    """What is in a file that is not empty."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        yield content


def _next_fragment(place: int) -> int:
    """Where the fragment begins that follows what ends here: what is left of a block may be too short for one."""
    room = _BLOCK_BYTES - place % _BLOCK_BYTES
    return place + room if room < _FRAGMENT.size else place


def _fragments(content: mmap.mmap, path: Path, place: int = 0) -> Iterator[tuple[int, int, int]]:
    """(type, start, stop) of each fragment's payload. One that is cut off is the last, with type _TORN."""
    size = len(content)
    while (place := _next_fragment(place)) < size:
        room = _BLOCK_BYTES - place % _BLOCK_BYTES
        start = place + _FRAGMENT.size
        if start > size:
            yield _TORN, place, size
            return
        _, length, kind = _FRAGMENT.unpack_from(content, place)
        stop = start + length
        if kind in _RECYCLED_TYPES or (kind == _PADDING and length) or stop > place + room:
            raise corruption_at(path, place, f"a fragment of type {kind} and {length} bytes cannot be")
        if stop > size:
            yield _TORN, start, size
            return
        if kind == _PADDING:
            stop = place + room
        elif kind < _METADATA_TYPES_MIN:
            yield kind, start, stop
        place = stop


_HEAD = Struct("<QI")


def parse_batch_header(head: bytes) -> tuple[int, int]:
    """(sequence number of the first change, how many there are) of a write, from the HEAD_BYTES of its record."""
    sequence, changes = _HEAD.unpack(head)
    return sequence, changes


def check_wals(directory: str, *, needed_from: int, manifest: int) -> None:
    """Raise StoreDamaged naming the log that is missing or does not go on where the one before ended.

    needed_from: the lowest log number the manifest still needs. manifest: the number of the manifest itself.
    """
    wals = [(number, path) for number, path in wal_files(directory) if number >= needed_from]
    # While a database is open the manifest names the oldest log there is. When it is opened it names the number
    # after the last log replayed, and the log made then is older than the manifest made then. A first log that is
    # neither shows that the manifest's end, which dropped the logs before it, is cut off.
    if not wals or (wals[0][0] != needed_from and wals[0][0] > manifest):
        raise StoreDamaged(
            f"{directory} is damaged: the manifest MANIFEST-{manifest:06d} needs the write-ahead logs from "
            f"{needed_from:06d}.log on, and the oldest is {wals[0][1].name if wals else 'missing'}; "
            "either logs are missing or the end of the manifest is"
        )
    expected = 0
    for number, path in wals:
        for head, stop in records(path):
            if len(head) < HEAD_BYTES:
                raise corruption_at(path, stop, "a record is too short")
            sequence, changes = parse_batch_header(head)
            if sequence != expected and (expected or number != wals[0][0]):
                raise StoreDamaged(
                    f"{path} is damaged: write {sequence} follows where {expected or 'an older one'} should, "
                    "so writes between were lost, here or at the end of the log before"
                )
            expected = sequence + changes
