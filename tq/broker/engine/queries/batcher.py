"""Reads of the store, gathered: while one batch of them runs on the disk thread, the next one fills.

The disk thread runs jobs in order, so a read sees every write batch given before it, and one batch at a time keeps
questions from standing in front of the next commit. Whoever asks waits for his own questions: each batch takes one of
every asker in turn, and ends when its time is up, so that a peer that sends ten thousand at once delays himself only.
Nothing is read for a peer that has not taken its answers: a question is a few bytes, and its answer may be 20 MB.
"""

from __future__ import annotations

from asyncio import Future, TimerHandle, get_running_loop
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from tq.broker.backend import holds_up_reads
from tq.broker.storage.disk import DiskThread
from tq.errors import BrokerUnavailable, TqError

READS_MAX = 200
"""Reads in one batch."""
BATCH_NS_MAX = 4_000_000
"""A batch begins no further read after so long: what a commit waits behind it, but for one read."""
BATCH_BYTES_MAX = 2 * 1024 * 1024
"""The same in results and payloads. Up to three batches are read before it shows that their asker does not take them."""
POLL_SECONDS = 0.005
"""When to look again whether askers have taken their answers."""
CLOSE_NS_MAX = 500_000_000
"""How long a broker that stops goes on reading: it has 10 s for everything, and ten thousand may wait for each connection."""
STOPPING = "the broker is stopping; ask again"

Result = TypeVar("Result")


class _Read(NamedTuple):
    asker: object
    job: Callable[[], Any]
    done: Callable[[Any], None]


class ReadBatcher:
    def __init__(self, disk: DiskThread, before: Callable[[], None], elapsed_ns: Callable[[], int]) -> None:
        """before: called before a batch of reads: gives the disk thread what they must see. elapsed_ns: a clock that
        never goes back."""
        self._disk = disk
        self._before = before
        self._elapsed_ns = elapsed_ns
        # Askers in the order of their turns.
        self._waiting: dict[object, deque[_Read]] = {}
        self._is_reading = False
        self._look: TimerHandle | None = None
        # The disk thread's alone.
        self._batch_bytes = 0
        # None: open. Else the time from which no further batch begins.
        self._end_ns: int | None = None
        self._idle: Future[None] | None = None

    async def close(self) -> None:
        """Take no more questions, and return once those taken are answered: nothing is asked of the disk thread after.

        Whatever is asked from now on gets BrokerUnavailable, and what has not been read within CLOSE_NS_MAX.
        """
        self._end_ns = self._elapsed_ns() + CLOSE_NS_MAX
        if self._is_reading:
            self._idle = get_running_loop().create_future()
            await self._idle
        else:
            self._refuse_all()

    def call(
        self, job: Callable[[], Result], done: Callable[[Result | Exception], None], asker: object = None
    ) -> None:
        """Run job on the disk thread and done, with its result or what it raised, on the loop.

        asker: whose question it is; None is the broker itself.
        """
        if self._end_ns is not None:
            done(BrokerUnavailable(STOPPING))
            return
        read = _Read(asker, job, done)
        waiting = self._waiting.get(asker)
        if waiting is None:
            self._waiting[asker] = deque((read,))
        else:
            waiting.append(read)
        if not self._is_reading:
            self._begin()

    def drop(self, asker: object) -> None:
        """The asker is gone: what it waits for is not read; done gets BrokerUnavailable."""
        self._refuse(asker, "the connection that asked is gone")

    def count_bytes(self, read_bytes: int) -> None:
        """On the disk thread, by a job: its answer holds so much."""
        self._batch_bytes += read_bytes

    def _refuse_all(self) -> None:
        for asker in list(self._waiting):
            self._refuse(asker, STOPPING)

    def _refuse(self, asker: object, text: str) -> None:
        for read in self._waiting.pop(asker, ()):
            read.done(BrokerUnavailable(text))

    def _begin(self) -> None:
        batch = self._take()
        if not batch:
            if self._look is None:
                self._look = get_running_loop().call_later(POLL_SECONDS, self._look_again)
            return
        self._is_reading = True
        self._before()
        self._disk.call(partial(self._run, batch), partial(self._finished, batch))

    def _look_again(self) -> None:
        self._look = None
        if self._waiting and not self._is_reading:
            self._begin()

    def _take(self) -> list[_Read]:
        """Up to READS_MAX, one of each asker in turn."""
        batch: list[_Read] = []
        held_up: dict[object, deque[_Read]] = {}
        while self._waiting and len(batch) < READS_MAX:
            asker = next(iter(self._waiting))
            waiting = self._waiting.pop(asker)
            if holds_up_reads(asker):
                held_up[asker] = waiting
                continue
            batch.append(waiting.popleft())
            if waiting:
                self._waiting[asker] = waiting
        self._waiting.update(held_up)
        return batch

    def _run(self, batch: list[_Read]) -> list[Any]:
        """On the disk thread: the results of those that there was time for, at least one."""
        end_ns = self._elapsed_ns() + BATCH_NS_MAX
        results: list[Any] = []
        self._batch_bytes = 0
        for read in batch:
            results.append(_attempt(read.job))
            if self._elapsed_ns() >= end_ns or self._batch_bytes >= BATCH_BYTES_MAX:
                break
        return results

    def _finished(self, batch: list[_Read], results: list[Any] | Exception) -> None:
        assert isinstance(results, list), "each read catches its own error"
        self._is_reading = False
        self._put_back(batch[len(results) :])
        if self._waiting and (self._end_ns is None or self._elapsed_ns() < self._end_ns):
            self._begin()
        for read, result in zip(batch, results, strict=False):
            read.done(result)
        if self._idle is not None and not self._is_reading:
            self._refuse_all()
            self._idle.set_result(None)

    def _put_back(self, reads: list[_Read]) -> None:
        """They are the next of their askers, and their askers are the next."""
        later, self._waiting = self._waiting, {}
        for read in reads:
            self._waiting.setdefault(read.asker, deque()).append(read)
        for asker, waiting in later.items():
            self._waiting.setdefault(asker, deque()).extend(waiting)


def as_error(error: Exception) -> TqError:
    """What the one who asked is told of what a read raised."""
    return error if isinstance(error, TqError) else TqError(str(error))


def _attempt(job: Callable[[], Any]) -> Any:
    try:
        return job()
    except Exception as error:  # noqa: BLE001  handed to the one who asked
        return error
