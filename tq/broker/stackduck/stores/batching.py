"""Batch size limits and group commit for the stores.

A store that is silent for a few seconds counts as down, and a payload can be megabytes, so batches are
bounded in both jobs and bytes.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial

from tq.broker.awaiting import awaited
from tq.broker.stackduck.model.stored import StoredJob
from tq.errors import BrokerUnavailable, TqError

PAGE = 500
"""The largest batch, in units of `weight`.

It is large enough to share an fsync, and small enough to keep latency low and to pipeline PostgreSQL with
Redis.
"""
PAGE_BYTES = 8 * 1024 * 1024


def weight(size: int) -> int:
    """Return how much one job of `size` bytes counts towards a batch's limit."""
    return 1 + size * PAGE // PAGE_BYTES


def weight_of(job: StoredJob) -> int:
    return weight(len(job.payload))


def weight_of_all(jobs: Iterable[StoredJob]) -> int:
    return sum(map(weight_of, jobs))


def first_batch[T](items: Sequence[T], weigh: Callable[[T], int]) -> Sequence[T]:
    """Return a copy of the longest prefix that fits one batch, with at least one item."""
    left = PAGE
    for position, item in enumerate(items):
        left -= weigh(item)
        if left < 0:
            return items[: max(position, 1)]
    return items[:]


def batches[T](items: Sequence[T], weigh: Callable[[T], int]) -> Iterator[Sequence[T]]:
    """Split the items into batches."""
    while items:
        some = first_batch(items, weigh)
        yield some
        items = items[len(some) :]


def _one(_: object) -> int:
    return 1


class Batcher[Item, Result]:
    """Runs one batch at a time. Items that arrive meanwhile form the next batch."""

    def __init__(
        self,
        perform: Callable[[Sequence[Item]], Awaitable[Sequence[Result | TqError]]],
        on_fatal: Callable[[BaseException], None],
        *,
        weigh: Callable[[Item], int] = _one,
    ) -> None:
        """Start without items. `perform` returns one result per item, or raises a TqError for all of them.

        An item heavier than PAGE gets its own batch.
        """
        self._perform = perform
        self._weigh = weigh
        self._on_fatal = on_fatal
        self._waiting: deque[tuple[Item, Callable[[Result | TqError], None]]] = deque()
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, item: Item, done: Callable[[Result | TqError], None]) -> None:
        """Add an item to the next batch. done: called once, on the loop."""
        if self._is_closed:
            done(BrokerUnavailable("the broker is stopping"))
            return
        self._waiting.append((item, done))
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def ask(self, item: Item) -> Result:
        """Add an item and await its result. Raises the item's TqError."""
        return await awaited(partial(self.add, item))

    async def stop(self) -> None:
        """Reject new items and finish the queued ones."""
        self._is_closed = True
        if self._task is not None:
            await self._task

    async def _run(self) -> None:
        try:
            while self._waiting:
                batch = self._next_batch()
                for (_, done), result in zip(batch, await self._results(batch), strict=True):
                    done(result)
        except Exception as error:  # noqa: BLE001  callers would otherwise wait forever
            self._on_fatal(error)
        finally:
            self._task = None

    def _next_batch(self) -> list[tuple[Item, Callable[[Result | TqError], None]]]:
        waiting, weigh = self._waiting, self._weigh
        batch = [waiting.popleft()]
        capacity = PAGE - weigh(batch[0][0])
        while waiting and (capacity := capacity - weigh(waiting[0][0])) >= 0:
            batch.append(waiting.popleft())
        return batch

    async def _results(
        self, batch: Sequence[tuple[Item, Callable[[Result | TqError], None]]]
    ) -> Sequence[Result | TqError]:
        try:
            return await self._perform([item for item, _ in batch])
        except TqError as error:
            return [error] * len(batch)
