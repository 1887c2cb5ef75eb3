"""A sorted set in which no operation takes time in proportion to its size.

A heap cannot remove an arbitrary item, so it collects stale ones, and dropping those can stall an entry.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Any

CHUNK_ITEMS_MAX = 512
_last = itemgetter(-1)


class SortedSet[Item: str | tuple[Any, ...]]:
    """A sorted set that keeps its items in consecutive chunks, none of which is empty."""

    __slots__ = ("_chunks",)

    def __init__(self, items: Iterable[Item] = ()) -> None:
        """Create a set from distinct items."""
        self._chunks: list[list[Item]] = []
        if items:
            ordered, size = sorted(items), CHUNK_ITEMS_MAX
            self._chunks += [ordered[start : start + size] for start in range(0, len(ordered), size)]

    def __iter__(self) -> Iterator[Item]:
        return chain.from_iterable(self._chunks)

    def first(self) -> Item | None:
        return self._chunks[0][0] if self._chunks else None

    def pop_first(self) -> Item | None:
        chunks = self._chunks
        if not chunks:
            return None
        return chunks[0].pop(0) if len(chunks[0]) > 1 else chunks.pop(0)[0]

    def page(self, start: Item, limit: int, *, end: Item | None = None) -> list[Item]:
        """Return the first `limit` items from `start` up to, but excluding, `end`."""
        chunks = self._chunks
        found: list[Item] = []
        for index in range(bisect_left(chunks, start, key=_last), len(chunks)):
            chunk = chunks[index]
            stop = len(chunk) if end is None else bisect_left(chunk, end)
            found += chunk[bisect_left(chunk, start) : stop]
            if len(found) >= limit or stop < len(chunk):
                break
        return found[:limit]

    def ascending_from(self, start: Item) -> Iterator[Item]:
        """Yield the items from `start` upwards. The set must not change meanwhile."""
        for chunk in self._chunks[bisect_left(self._chunks, start, key=_last) :]:
            yield from islice(chunk, bisect_left(chunk, start), None)

    def descending_below(self, end: Item) -> Iterator[Item]:
        """Yield the items below `end`, downwards. The set must not change meanwhile."""
        for chunk in reversed(self._chunks[: bisect_left(self._chunks, end, key=_last) + 1]):
            yield from reversed(chunk[: bisect_left(chunk, end)])

    def count_from(self, start: Item) -> int:
        """Count the items that are not below `start`. This takes a step per chunk."""
        chunks = self._chunks[bisect_left(self._chunks, start, key=_last) :]
        return sum(map(len, chunks)) - bisect_left(chunks[0], start) if chunks else 0

    def add(self, item: Item) -> None:
        chunks = self._chunks
        if not chunks:
            self._chunks = [[item]]
            return
        index = len(chunks) - 1
        chunk = chunks[index]
        if item > chunk[-1]:  # type: ignore[operator]
            chunk.append(item)
        else:
            index = bisect_left(chunks, item, key=_last)
            chunk = chunks[index]
            position = bisect_left(chunk, item)
            if chunk[position] != item:
                chunk.insert(position, item)
        if len(chunk) > CHUNK_ITEMS_MAX:
            half = len(chunk) // 2
            chunks[index : index + 1] = chunk[:half], chunk[half:]

    def discard(self, item: Item) -> None:
        chunks = self._chunks
        index = position = 0
        if not chunks or chunks[0][0] != item:
            index = bisect_left(chunks, item, key=_last)
            if index == len(chunks):
                return
            position = bisect_left(chunks[index], item)
            if chunks[index][position] != item:
                return
        del chunks[index][position]
        if not chunks[index]:
            del chunks[index]
