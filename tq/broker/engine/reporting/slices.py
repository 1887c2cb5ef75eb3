"""Runs work that grows with the number of queues in short slices, so that other requests run in between."""

from asyncio import get_running_loop
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable
from typing import Any

SLICE_ITEMS = 500
"""How many items a long job handles before it lets the event loop run, after a few milliseconds at most."""

type Job[Result] = Generator[None, None, Result]
"""Work that yields wherever it may be suspended. The machine's state can change at each yield."""


def visit[Item](items: Collection[Item], on_slice: Callable[[list[Item]], None]) -> Job[None]:
    """Pass a copy of the items to `on_slice`, a slice at a time. A single slice never suspends."""
    if len(items) <= SLICE_ITEMS:
        on_slice(list(items))
        return
    # Suspend before copying, so that jobs that wait for their turn hold no memory.
    yield
    copy = list(items)
    for start in range(0, len(copy), SLICE_ITEMS):
        yield
        on_slice(copy[start : start + SLICE_ITEMS])


def visit_groups[Item](
    groups: Iterable[tuple[Collection[Item], Callable[[list[Item]], None]]],
) -> Job[None]:
    """Like `visit` for each (items, on_slice). Small groups share a slice."""
    size = 0
    for items, on_slice in groups:
        size += len(items) or 1
        yield from visit(items, on_slice)
        if size > SLICE_ITEMS:
            size = 0
            yield


def run_now[Result](job: Job[Result]) -> Result:
    """Run a job to its end without suspending."""
    while True:
        try:
            next(job)
        except StopIteration as stop:
            result: Result = stop.value
            return result


class SliceRunner:
    """Runs suspended jobs in order, one slice per iteration of the event loop however many are waiting."""

    def __init__(self) -> None:
        self._jobs: deque[tuple[Job[Any], Callable[[Any], None]]] = deque()

    def run[Result](self, job: Job[Result], done: Callable[[Result], None]) -> None:
        """Start a job. If it never suspends, `done` is called before this returns."""
        try:
            next(job)
        except StopIteration as stop:
            done(stop.value)
            return
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            get_running_loop().call_soon(self._advance)

    def _advance(self) -> None:
        job, done = self._jobs.popleft()
        if self._jobs:
            get_running_loop().call_soon(self._advance)
        try:
            next(job)
        except StopIteration as stop:
            done(stop.value)
            return
        self._jobs.appendleft((job, done))
        if len(self._jobs) == 1:
            get_running_loop().call_soon(self._advance)
