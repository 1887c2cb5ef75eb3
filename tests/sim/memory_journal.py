"""An in-memory journal with simulated crashes and write failures.

Changes are visible at once, and `sync` atomically makes them survive `crash`.
"""

from collections.abc import Callable

from tq.broker.replication.journal.records import CONTROL, LOG_START, Entry, EntryId, LogSlice, pack_entry
from tq.errors import StoreDamaged

CACHED_ENTRIES = 16
"""Kept small so that simulations also exercise uncached reads."""


class _Image:
    """A journal's contents. entries: those after `base`."""

    def __init__(self) -> None:
        self.base = LOG_START
        self.entries: list[tuple[EntryId, bytes]] = []
        self.term = 0
        self.voted_for = ""
        self.commit_index = 0
        self.members = b""


class MemoryJournal:
    """Implements `RaftJournal`, with fault injection and access to the durable state."""

    def __init__(self, *, trailing_entries: int = 20_000) -> None:
        """trailing_entries: how many `trim` leaves behind."""
        self._trailing_entries = trailing_entries
        self._seen = _Image()
        self._kept = _Image()
        self._changes: list[Callable[[_Image], None]] = []
        self._failure: OSError | None = None

    @property
    def base(self) -> EntryId:
        return self._seen.base

    @property
    def last(self) -> EntryId:
        return _last(self._seen)

    @property
    def first_index(self) -> int:
        return self._seen.base.index + 1

    @property
    def last_index(self) -> int:
        return self.last.index

    @property
    def durable(self) -> EntryId:
        """The last entry that would survive a crash."""
        return _last(self._kept)

    @property
    def term(self) -> int:
        return self._seen.term

    @property
    def voted_for(self) -> str:
        return self._seen.voted_for

    @property
    def durable_vote(self) -> tuple[int, str]:
        """The (term, vote) that would survive a crash."""
        return self._kept.term, self._kept.voted_for

    @property
    def commit_index(self) -> int:
        return min(self._seen.commit_index, self.last.index)

    @property
    def members(self) -> bytes:
        return self._seen.members

    def append(self, term: int, data: bytes) -> int:
        entry_id, _ = pack_entry(self.last, term, data)
        self._change(lambda image: image.entries.append((entry_id, data)))
        return entry_id.index

    def truncate_from(self, index: int) -> None:
        if index < self.first_index:
            raise ValueError(f"entry {index} was trimmed away: the journal begins at {self.first_index}")
        place = index - self.first_index

        def truncate(image: _Image) -> None:
            del image.entries[place:]

        self._change(truncate)

    def trim(self, upto: int) -> None:
        base = min(upto, self.last.index - self._trailing_entries)
        if base <= self._seen.base.index:
            return
        entry_id = self.entry_id(base)

        def trim(image: _Image) -> None:
            del image.entries[: entry_id.index - image.base.index]
            image.base = entry_id

        self._change(trim)

    def reset(self, base: EntryId) -> None:
        def reset(image: _Image) -> None:
            image.entries.clear()
            image.base = base

        self._change(reset)

    def set_term(self, term: int, voted_for: str) -> None:
        def set_term(image: _Image) -> None:
            image.term, image.voted_for = term, voted_for

        self._change(set_term)

    def set_commit_index(self, index: int) -> None:
        def set_commit_index(image: _Image) -> None:
            image.commit_index = index

        self._change(set_commit_index)

    def set_members(self, members: bytes) -> None:
        def set_members(image: _Image) -> None:
            image.members = members

        self._change(set_members)

    def control_entries(self) -> list[tuple[int, bytes]]:
        return [(entry_id.index, data) for entry_id, data in self._seen.entries if data[:1] == CONTROL]

    def entry(self, index: int) -> Entry:
        entry_id, data = self._held(index)
        return Entry(index, entry_id.term, data)

    def entry_id(self, index: int) -> EntryId:
        return self._seen.base if index == self._seen.base.index else self._held(index)[0]

    def is_cached(self, index: int) -> bool:
        return self.last.index - CACHED_ENTRIES < index <= self.last.index and index >= self.first_index

    def read_after(self, previous: int, *, entries_max: int, bytes_max: int) -> LogSlice | None:
        if previous < self._seen.base.index:
            return None
        found: list[tuple[int, bytes]] = []
        bytes_left = bytes_max
        for entry_id, data in self._seen.entries[previous - self._seen.base.index :][:entries_max]:
            bytes_left -= len(data)
            if found and bytes_left < 0:
                break
            found.append((entry_id.term, data))
        return LogSlice(self.entry_id(previous), tuple(found))

    def sync(self) -> None:
        """Make all changes durable, or raise the error given to `fail_next`."""
        if self._failure is not None:
            raise self._failure
        changes, self._changes = self._changes, []
        for change in changes:
            change(self._kept)

    def crash(self) -> None:
        """Discard everything that was not synced."""
        self._changes.clear()
        self._failure = None
        seen, kept = self._seen, self._kept
        seen.base, seen.entries = kept.base, list(kept.entries)
        seen.term, seen.voted_for = kept.term, kept.voted_for
        seen.commit_index, seen.members = kept.commit_index, kept.members

    def fail_next(self, error: OSError) -> None:
        """The next sync, and every later one until `crash`, raises it."""
        self._failure = error

    def _change(self, change: Callable[[_Image], None]) -> None:
        change(self._seen)
        self._changes.append(change)

    def _held(self, index: int) -> tuple[EntryId, bytes]:
        place = index - self.first_index
        if not 0 <= place < len(self._seen.entries):
            raise StoreDamaged(f"entry {index} is not held")
        return self._seen.entries[place]


def _last(image: _Image) -> EntryId:
    return image.entries[-1][0] if image.entries else image.base
