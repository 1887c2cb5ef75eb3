"""Reads RocksDB's log format, used by WALs and the manifest, to detect losses that RocksDB accepts.

A file consists of 32 KiB blocks. A fragment is a checksum (4 bytes), a length (2), a type (1) and the
payload, little-endian; under 7 bytes at the end of a block are padding. A record is one full fragment, or a
first, middle and last sequence (github.com/facebook/rocksdb/wiki/Write-Ahead-Log-File-Format).

RocksDB verifies checksums, but silently ignores a record that extends past the end of the file, even in an
older WAL. Each WAL record starts with its first sequence number (8 bytes) and its number of changes (4),
which exposes such gaps. An empty or torn WAL, as left by a full disk, is valid if the next one continues the
sequence.
"""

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
"""CRC-32C (Castagnoli), bit-reversed. RFC 3720, appendix B.4, has test vectors."""
_MASK = 0xA282EAD8
"""RocksDB's masking constant for stored checksums (`util/crc32c.h`)."""


def _crc_table_entry(byte: int) -> int:
    for _ in range(8):
        byte = byte >> 1 ^ (_POLYNOMIAL if byte & 1 else 0)
    return byte


_TABLE = tuple(map(_crc_table_entry, range(256)))


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _TABLE[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def masked_crc32c(data: bytes) -> int:
    """Return the checksum as stored in a log. Pure Python, about 5 MB/s: use it for single records."""
    crc = crc32c(data)
    return ((crc >> 15 | crc << 17) + _MASK) & 0xFFFFFFFF


HEAD_BYTES = 12

_BLOCK_BYTES = 32 * 1024
_FRAGMENT = Struct("<IHB")
_TORN = -1
_PADDING = 0
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4
_RECYCLED_TYPES = range(5, 9)
"""The record types that are written only with log recycling, which tq never enables."""
_METADATA_TYPES_MIN = 9
"""Types from here on (compression, timestamps, predecessor) hold metadata about the log."""


class Record(NamedTuple):
    """A record's first HEAD_BYTES (fewer if it is shorter) and its end offset."""

    head: bytes
    stop: int


def records(path: Path) -> Iterator[Record]:
    """Yield the complete records, stopping at a torn one. Raises StoreDamaged for invalid framing."""
    if path.stat().st_size == 0:
        return
    with _mapped(path) as content:
        head = b""
        is_inside = False
        for kind, start, stop in _fragments(content, path):
            if kind == _TORN:
                return
            if is_inside != (kind in (_MIDDLE, _LAST)):
                raise corruption_at(path, start, "record fragments are out of order")
            if not is_inside:
                head = b""
            head += content[start : min(stop, start + HEAD_BYTES - len(head))]
            is_inside = kind in (_FIRST, _MIDDLE)
            if not is_inside:
                yield Record(head, stop)


def end_of_records(path: Path) -> int:
    """Return the end offset of the last complete record. Raises StoreDamaged for invalid framing."""
    last = deque(records(path), maxlen=1)
    return last[0].stop if last else 0


def is_intact(path: Path, start: int, stop: int) -> bool:
    """Whether the record ending at `stop` has no gaps and valid checksums.

    `start` is the end of the previous record.
    """
    offset = start
    with _mapped(path) as content:
        for _, begin, end in _fragments(content, path, start):
            if _next_fragment(offset) + _FRAGMENT.size != begin or not _has_valid_checksum(
                content, begin, end
            ):
                return False
            offset = end
            if offset >= stop:
                break
    return offset == stop


def has_later_record(path: Path, offset: int) -> bool:
    """Whether a record starts in any block after that of the fragment following `offset`."""
    first = _next_fragment(offset) // _BLOCK_BYTES + 1
    with _mapped(path) as content:
        blocks = range(first * _BLOCK_BYTES, len(content), _BLOCK_BYTES)
        return any(_begins_record(content, path, block) for block in blocks)


def _begins_record(content: mmap.mmap, path: Path, block: int) -> bool:
    """Whether a valid record starts in this block. Blocks can be parsed independently."""
    if not content[block : block + _BLOCK_BYTES].strip(b"\0"):
        return False
    with suppress(StoreDamaged):
        for kind, start, stop in _fragments(content, path, block):
            if start > block + _BLOCK_BYTES or kind == _TORN:
                break
            if kind in (_FULL, _FIRST) and _has_valid_checksum(content, start, stop):
                return True
    return False


def _has_valid_checksum(content: mmap.mmap, start: int, stop: int) -> bool:
    checksum, _, _ = _FRAGMENT.unpack_from(content, start - _FRAGMENT.size)
    return bool(checksum == masked_crc32c(content[start - 1 : stop]))


def corruption_at(path: Path, offset: int, what: str) -> StoreDamaged:
    return StoreDamaged(f"{path} is corrupt at byte {offset}: {what}")


@contextmanager
def _mapped(path: Path) -> Iterator[mmap.mmap]:
    """Map a non-empty file into memory."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        yield content


def _next_fragment(offset: int) -> int:
    """Return the offset of the next fragment, skipping block padding."""
    remaining = _BLOCK_BYTES - offset % _BLOCK_BYTES
    return offset + remaining if remaining < _FRAGMENT.size else offset


def _fragments(content: mmap.mmap, path: Path, offset: int = 0) -> Iterator[tuple[int, int, int]]:
    """Yield (type, start, stop) of each fragment's payload. A truncated one comes last, as _TORN."""
    size = len(content)
    while (offset := _next_fragment(offset)) < size:
        remaining = _BLOCK_BYTES - offset % _BLOCK_BYTES
        start = offset + _FRAGMENT.size
        if start > size:
            yield _TORN, offset, size
            return
        _, length, kind = _FRAGMENT.unpack_from(content, offset)
        stop = start + length
        if kind in _RECYCLED_TYPES or (kind == _PADDING and length) or stop > offset + remaining:
            raise corruption_at(path, offset, f"invalid fragment (type {kind}, {length} bytes)")
        if stop > size:
            yield _TORN, start, size
            return
        if kind == _PADDING:
            stop = offset + remaining
        elif kind < _METADATA_TYPES_MIN:
            yield kind, start, stop
        offset = stop


_HEAD = Struct("<QI")


def parse_batch_header(head: bytes) -> tuple[int, int]:
    """Return a write batch's first sequence number and its number of changes."""
    sequence, changes = _HEAD.unpack(head)
    return sequence, changes


def check_wals(directory: str, *, needed_from: int, manifest: int) -> None:
    """Raise StoreDamaged if a WAL is missing or the sequence numbers have a gap.

    `needed_from` is the lowest WAL number that the manifest needs, and `manifest` its own file number.
    """
    wals = [(number, path) for number, path in wal_files(directory) if number >= needed_from]
    # Normally the manifest names the oldest existing WAL. Just after an open it names the number following
    # the last replayed WAL, and the new WAL precedes the new manifest. Any other first WAL means that the
    # manifest lost the records that dropped the earlier ones.
    if not wals or (wals[0][0] != needed_from and wals[0][0] > manifest):
        raise StoreDamaged(
            f"{directory} is corrupt: the manifest MANIFEST-{manifest:06d} needs the write-ahead logs from "
            f"{needed_from:06d}.log on, and the oldest is {wals[0][1].name if wals else 'missing'}; "
            "either logs are missing or the manifest is truncated"
        )
    expected = 0
    for number, path in wals:
        for head, stop in records(path):
            if len(head) < HEAD_BYTES:
                raise corruption_at(path, stop, "a record is too short")
            sequence, changes = parse_batch_header(head)
            if sequence != expected and (expected or number != wals[0][0]):
                raise StoreDamaged(
                    f"{path} is corrupt: found write {sequence}, expected {expected or 'an older one'}; "
                    "writes were lost here or at the end of the previous log"
                )
            expected = sequence + changes
