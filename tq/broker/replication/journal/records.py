"""The journal's record formats and their validation. Sizes are in bytes.

    entry (key: index 8)  crc 4 | previous crc 4 | index 8 | term 8 | previous term 8 | data
    hard state            crc 4 | version 8 | term 8 | commit 8 | base index 8 | base term 8 |
                          base crc 4 | relaxed 1 | vote
    members               crc 4 | the configuration as of base
    sync point            last index 8 | last term 8 | last crc 4 | hard state version 8

Numbers are big-endian, and crc is zlib's CRC-32 of the rest of the record. Checksums are chained, which
detects an entry that survived a truncation or came from another log.
"""

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from struct import Struct
from typing import NamedTuple

from tq.errors import StoreDamaged

_INDEX_BYTES = 8
_ENTRY = Struct(">IQQQ")
_STATE = Struct(">QQQQQI?")
_NOTE = Struct(">QQIQ")
_CRC = Struct(">I")


@dataclass(frozen=True, slots=True)
class EntryId:
    """Identifies an entry and, through the checksum chain, all entries before it."""

    index: int
    term: int
    crc: int


CONTROL = b"\xc1"
"""The first byte of a configuration entry. No msgpack value starts with it."""
LOG_START = EntryId(0, 0, 0)


@dataclass(frozen=True, slots=True)
class Entry:
    index: int
    term: int
    data: bytes


class LogSlice(NamedTuple):
    """The entries that follow `previous`, each as (term, data)."""

    previous: EntryId
    entries: tuple[tuple[int, bytes], ...]


class HardState(NamedTuple):
    """The journal's durable state other than its entries, such as the term and the vote.

    version: incremented by every change.
    base: the last trimmed entry.
    is_relaxed: entries may have been acknowledged without a sync.
    voted_for: this term's vote, or empty.
    """

    version: int = 0
    term: int = 0
    commit_index: int = 0
    base: EntryId = LOG_START
    is_relaxed: bool = False
    voted_for: str = ""


class SyncPoint(NamedTuple):
    """How far the journal was synced: its last entry, and the version of its state."""

    last: EntryId
    version: int


def is_command_entry(data: bytes) -> bool:
    """Whether an entry is for the state machine: neither a new leader's empty entry nor a configuration."""
    return data[:1] not in (b"", CONTROL)


def pack_entry(previous: EntryId, term: int, data: bytes) -> tuple[EntryId, bytes]:
    """Return the id and record of the entry after `previous`."""
    index = previous.index + 1
    body = _ENTRY.pack(previous.crc, index, term, previous.term)
    crc = zlib.crc32(data, zlib.crc32(body))
    return EntryId(index, term, crc), b"".join((_CRC.pack(crc), body, data))


def unpack_entry(record: bytes, previous: EntryId | None, index: int) -> tuple[EntryId, Entry]:
    """Decode a journal entry.

    Raises StoreDamaged unless the record is intact, has this index and follows `previous`, if given.
    """
    if len(record) < _CRC.size + _ENTRY.size:
        raise StoreDamaged(f"entry {index} is {len(record)} bytes long, too short")
    (crc,) = _CRC.unpack_from(record)
    if zlib.crc32(memoryview(record)[_CRC.size :]) != crc:
        raise StoreDamaged(f"entry {index} does not match its checksum")
    previous_crc, found, term, previous_term = _ENTRY.unpack_from(record, _CRC.size)
    if found != index:
        raise StoreDamaged(f"entry {found} was found in place of entry {index}")
    if previous is not None and (previous.term, previous.crc) != (previous_term, previous_crc):
        raise StoreDamaged(f"entry {index} does not follow the entry before it")
    return EntryId(index, term, crc), Entry(index, term, record[_CRC.size + _ENTRY.size :])


def verified_entries(rows: Iterable[tuple[bytes, bytes]], base: EntryId) -> Iterator[tuple[EntryId, Entry]]:
    """Yield the entries after `base`. Raises StoreDamaged at a gap or an invalid record."""
    last = base
    for key, record in rows:
        if key != entry_key(last.index + 1):
            raise StoreDamaged(f"entry {last.index + 1} is missing")
        last, entry = unpack_entry(record, last, last.index + 1)
        yield last, entry


def entry_key(index: int) -> bytes:
    return index.to_bytes(_INDEX_BYTES, "big")


def pack_state(state: HardState) -> bytes:
    base = state.base
    body = _STATE.pack(
        state.version, state.term, state.commit_index, base.index, base.term, base.crc, state.is_relaxed
    )
    body += state.voted_for.encode()
    return _CRC.pack(zlib.crc32(body)) + body


def unpack_state(record: bytes) -> HardState:
    """Decode the journal's state. Raises StoreDamaged."""
    body = record[_CRC.size :]
    if len(body) < _STATE.size or _CRC.unpack_from(record)[0] != zlib.crc32(body):
        raise StoreDamaged("the record of term, vote and commit index does not match its checksum")
    version, term, commit_index, base_index, base_term, base_crc, is_relaxed = _STATE.unpack_from(body)
    base = EntryId(base_index, base_term, base_crc)
    return HardState(version, term, commit_index, base, is_relaxed, body[_STATE.size :].decode())


def pack_members(members: bytes) -> bytes:
    return _CRC.pack(zlib.crc32(members)) + members


def unpack_members(record: bytes) -> bytes:
    """Decode the stored membership. Raises StoreDamaged."""
    members = record[_CRC.size :]
    if len(record) < _CRC.size or _CRC.unpack_from(record)[0] != zlib.crc32(members):
        raise StoreDamaged("the membership record does not match its checksum")
    return members


def pack_sync_point(note: SyncPoint) -> bytes:
    return _NOTE.pack(note.last.index, note.last.term, note.last.crc, note.version)


def check_sync_point(note: SyncPoint, state: HardState, found: EntryId, last: EntryId) -> None:
    """Raise StoreDamaged if the journal has lost synced data.

    note: the sync marker's record. found: the entry now at that index. Truncation increments the state's
    version, so at the same version nothing may be missing.
    """
    if state.version < note.version:
        raise StoreDamaged(f"its state is of version {state.version}, and version {note.version} was synced")
    if state.version == note.version and found != note.last:
        raise StoreDamaged(
            f"it ends with entry {last.index}, and entry {note.last.index} was synced or is another one"
        )


def unpack_sync_point(record: bytes) -> SyncPoint:
    """Decode the journal's sync point. An empty record means that the journal was never synced."""
    if not record:
        return SyncPoint(LOG_START, 0)
    index, term, crc, version = _NOTE.unpack(record)
    return SyncPoint(EntryId(index, term, crc), version)
