"""The objects of a continuous backup, and the times that they can restore. It does no I/O.

    GENERATION/head.json                 whose backup it is, and how far its log goes
    GENERATION/bases/INDEX-TIME.json     a backup's manifest, which also names the object of each file
    GENERATION/files/INDEX-TIME/NAME     the files that this base backup was the first to have
    GENERATION/log/FIRST-LAST-TIME       the journal's records, each after its length in four bytes
    conflict-OLDER-NEWER-TIME            empty; the older generation was written after the newer one began

A JSON object holds its `content` and that content's `crc32`.
Times are log time in Unix milliseconds. Numbers are padded, so that names sort in their order.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

HEAD = "head.json"
GENERATION = re.compile(r"\d{6}")
_BASE = re.compile(r"bases/(\d{20})-(\d+)\.json")
_FILE = re.compile(r"files/(\d{20})-(\d+)/.+")
_SEGMENT = re.compile(r"log/(\d{20})-(\d{20})-(\d+)")
_CONFLICT = re.compile(r"conflict-(\d{6})-(\d{6})-(\d+)")
_LENGTH_BYTES = 4


class Head(NamedTuple):
    """A backup generation's head object, which says whose it is and how far its log goes.

    It is the only object that is ever replaced. Without it, the loss of the newest segment would go
    unnoticed.

    members: the UUIDs of the data directories of the cluster that writes the generation.
    last_index, last_crc: the newest entry that has been uploaded. The index is 0 before any base backup.
    """

    members: Sequence[str]
    last_index: int = 0
    last_crc: int = 0


class Base(NamedTuple):
    """A base backup: the state after an entry, as of a time."""

    last_index: int
    time_ms: int

    @property
    def name(self) -> str:
        return f"bases/{self.last_index:020}-{self.time_ms}.json"

    def file_name(self, name: str) -> str:
        """Return the name of a file's object.

        No later base backup uploads under this name, so deleting it late does no harm.
        """
        return f"files/{self.last_index:020}-{self.time_ms}/{name}"


class Segment(NamedTuple):
    """A backup object with consecutive log entries, and the time of the last. Two leaders' may overlap."""

    first_index: int
    last_index: int
    time_ms: int

    @property
    def name(self) -> str:
        return f"log/{self.first_index:020}-{self.last_index:020}-{self.time_ms}"


class Conflict(NamedTuple):
    """Two generations that hold different histories of the time from `since_ms` on.

    The cluster of the older one records it, so no clocks of two clusters are compared to find it.
    """

    older: int
    newer: int
    since_ms: int

    @property
    def name(self) -> str:
        return f"conflict-{generation_name(self.older)}-{generation_name(self.newer)}-{self.since_ms}"


class Span(NamedTuple):
    """A period to any moment of which a backup can be restored."""

    first_ms: int
    last_ms: int
    bases: int


class Listing:
    """The objects of a generation. sizes: by name. bases and segments are in the order of the log."""

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self.sizes = sizes
        self.bases = sorted(Base(*numbers) for _, numbers in _matching(_BASE, sizes))
        self.segments = sorted(Segment(*numbers) for _, numbers in _matching(_SEGMENT, sizes))

    def spans(self) -> list[Span]:
        """Return the spans that can be restored.

        The log has a gap wherever an outage outlasted the journal, or an object was lost.
        """
        spans: list[Span] = []
        reached, segments = -1, self.segments[::-1]
        for base in self.bases:
            if base.last_index > reached:
                spans.append(Span(base.time_ms, base.time_ms, 0))
            reached, last_ms = max(reached, base.last_index), max(spans[-1].last_ms, base.time_ms)
            while segments and segments[-1].first_index <= reached + 1:
                segment = segments.pop()
                reached, last_ms = max(reached, segment.last_index), max(last_ms, segment.time_ms)
            spans[-1] = Span(spans[-1].first_ms, last_ms, spans[-1].bases + 1)
        return spans

    def segments_after(self, index: int) -> list[Segment]:
        """Return the segments to replay after an entry, without those that earlier ones cover."""
        needed = []
        for segment in self.segments:
            if segment.last_index > index:
                needed.append(segment)
                index = segment.last_index
        return needed

    def reaches(self, index: int) -> bool:
        """Whether the newest base backup and the log after it have every entry up to this one."""
        reached = self.bases[-1].last_index if self.bases else -1
        for segment in self.segments:
            if segment.first_index <= reached + 1:
                reached = max(reached, segment.last_index)
        return reached >= index

    def unneeded(self, kept: Sequence[Base], used: set[str]) -> list[str]:
        """Return the objects to delete if only these base backups stay, which use these files.

        The manifests come first, so that an interrupted pruning leaves no base backup that lacks a file.
        The files of a newer base backup stay, since it may be in progress.
        """
        oldest, newest = kept[0], kept[-1]
        return [
            *(base.name for base in self.bases if base < oldest),
            *(name for name, base in _matching(_FILE, self.sizes) if name not in used and base < newest),
            *(segment.name for segment in self.segments if segment.last_index <= oldest.last_index),
        ]


def generation_name(generation: int) -> str:
    return f"{generation:06}"


def conflicts_among(names: Iterable[str]) -> list[Conflict]:
    return sorted(Conflict(*numbers) for _, numbers in _matching(_CONFLICT, names))


def pack_records(records: Iterable[bytes]) -> bytes:
    return b"".join(part for record in records for part in (len(record).to_bytes(_LENGTH_BYTES), record))


def unpack_records(data: bytes) -> Iterator[bytes]:
    """Split a segment into its records. A truncated record comes out short, and fails its checksum."""
    at = 0
    while at < len(data):
        start = at + _LENGTH_BYTES
        at = start + int.from_bytes(data[at:start])
        yield data[start:at]


def _matching(pattern: re.Pattern[str], names: Iterable[str]) -> Iterator[tuple[str, tuple[int, ...]]]:
    for name in names:
        if match := pattern.fullmatch(name):
            yield name, tuple(map(int, match.groups()))
