"""Batches store reads on the store's disk thread and shares it fairly between clients.

The disk thread runs jobs in order, so a read sees all earlier writes. Only one time-limited batch is queued
at once, which bounds the delay to writes. Batches are filled round robin, so a client that floods the broker
delays only itself. A client with unread replies is skipped, since one small request can produce a 20 MB
reply.

Each namespace has its own batcher, and their batches take turns.
"""

from asyncio import Future, TimerHandle, get_running_loop
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

from tq.broker.awaiting import awaited
from tq.broker.backend import holds_up_reads
from tq.broker.storage.disk import DiskThread
from tq.errors import BrokerUnavailable, StoreDamaged, TqError
from tq.messages import Reply

READS_MAX = 200
"""The most store reads in one batch on the disk thread."""
BATCH_NS_MAX = 4_000_000
"""How long a batch may start further reads. A write waits at most this plus one read."""
BATCH_BYTES_MAX = 2 * 1024 * 1024
"""The result and payload bytes after which a batch of reads ends.

Up to three batches are read before backpressure shows.
"""
POLL_SECONDS = 0.005
"""The interval for checking whether skipped clients have caught up."""
CLOSE_NS_MAX = 500_000_000
"""How long reads continue at shutdown, which has 10 s in total and may find thousands queued."""
HANDOVER_MS = 500
"""About how long a leader that has read corrupt data goes on leading."""
STOPPING = "the broker is stopping; try again"


class Reads(Protocol):
    """The interface for running reads on the disk thread: a `ReadBatcher`, or a wrapper of one."""

    def call[Result](
        self, job: Callable[[], Result], done: Callable[[Result | Exception], None], requester: object = None
    ) -> None: ...


class _Read(NamedTuple):
    requester: object
    job: Callable[[], Any]
    done: Callable[[Any], None]


class ReadTurns:
    """Passes the batches of all namespaces to the disk thread, one at a time and in order."""

    def __init__(self, disk: DiskThread, before: Callable[[], None], *, has_replicas: bool = False) -> None:
        """Create the queue of batches. `before` flushes the writes that the next batch must see."""
        self.has_replicas = has_replicas
        self._disk = disk
        self._before = before
        self._batches: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()

    def call[Result](self, job: Callable[[], Result], done: Callable[[Result | Exception], None]) -> None:
        self._batches.append((job, done))
        if len(self._batches) == 1:
            self._begin()

    def _begin(self) -> None:
        self._before()
        self._disk.call(self._batches[0][0], self._finished)

    def _finished(self, result: object) -> None:
        _, done = self._batches.popleft()
        if self._batches:
            self._begin()
        done(result)


class ReadBatcher:
    def __init__(self, turns: ReadTurns, elapsed_ns: Callable[[], int]) -> None:
        self._turns = turns
        self._elapsed_ns = elapsed_ns
        # In round-robin order.
        self._waiting: dict[object, deque[_Read]] = {}
        self._is_reading = False
        self._poll_timer: TimerHandle | None = None
        # Used only on the disk thread.
        self._batch_bytes = 0
        # Once closing, the time after which no batch starts.
        self._end_ns: int | None = None
        self._idle: Future[None] | None = None

    async def close(self) -> None:
        """Stop accepting reads and wait until none is left on the disk thread.

        New reads, and those not started within CLOSE_NS_MAX, fail with BrokerUnavailable.
        """
        self._end_ns = self._elapsed_ns() + CLOSE_NS_MAX
        if self._is_reading:
            self._idle = get_running_loop().create_future()
            await self._idle
        else:
            self._refuse_all()

    def call[Result](
        self, job: Callable[[], Result], done: Callable[[Result | Exception], None], requester: object = None
    ) -> None:
        """Run `job` on the disk thread, then pass its result or exception to `done` on the loop.

        requester: the peer, or None for the broker's own reads.
        """
        if self._end_ns is not None:
            done(BrokerUnavailable(STOPPING))
            return
        read = _Read(requester, job, done)
        waiting = self._waiting.get(requester)
        if waiting is None:
            self._waiting[requester] = deque((read,))
        else:
            waiting.append(read)
        if not self._is_reading:
            self._begin()

    async def read[Result](self, job: Callable[[], Result], requester: object = None) -> Result:
        """Like `call`, but return the job's result or raise its exception."""
        return await awaited(partial(self.call, job, requester=requester))

    def drop(self, requester: object) -> None:
        """Fail a disconnected requester's queued reads with BrokerUnavailable."""
        self._refuse(requester, "the client disconnected")

    def count_bytes(self, read_bytes: int) -> None:
        """Count bytes that a job has read towards the batch's limit. Jobs call this on the disk thread."""
        self._batch_bytes += read_bytes

    def _refuse_all(self) -> None:
        for requester in list(self._waiting):
            self._refuse(requester, STOPPING)

    def _refuse(self, requester: object, text: str) -> None:
        for read in self._waiting.pop(requester, ()):
            read.done(BrokerUnavailable(text))

    def _begin(self) -> None:
        batch = self._take()
        if not batch:
            if self._poll_timer is None:
                self._poll_timer = get_running_loop().call_later(POLL_SECONDS, self._poll)
            return
        self._is_reading = True
        self._turns.call(partial(self._run, batch), partial(self._finished, batch))

    def _poll(self) -> None:
        self._poll_timer = None
        if self._waiting and not self._is_reading:
            self._begin()

    def _take(self) -> list[_Read]:
        """Take up to READS_MAX reads, round robin."""
        batch: list[_Read] = []
        held_up: dict[object, deque[_Read]] = {}
        while self._waiting and len(batch) < READS_MAX:
            requester = next(iter(self._waiting))
            waiting = self._waiting.pop(requester)
            if holds_up_reads(requester):
                held_up[requester] = waiting
                continue
            batch.append(waiting.popleft())
            if waiting:
                self._waiting[requester] = waiting
        self._waiting.update(held_up)
        return batch

    def _run(self, batch: list[_Read]) -> list[Any]:
        """Run reads on the disk thread until the batch's budget is spent, but at least one."""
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
        self._requeue(batch[len(results) :])
        if self._waiting and (self._end_ns is None or self._elapsed_ns() < self._end_ns):
            self._begin()
        for read, result in zip(batch, results, strict=False):
            if type(result) is StoreDamaged and self._turns.has_replicas and read.requester is not None:
                text = f"{result.text}; this node hands over and resyncs, so try again"
                read.done(BrokerUnavailable(text, retry_after_ms=HANDOVER_MS))
            else:
                read.done(result)
        if self._idle is not None and not self._is_reading:
            self._refuse_all()
            self._idle.set_result(None)

    def _requeue(self, reads: list[_Read]) -> None:
        """Return reads that did not run to the front of the queue."""
        later, self._waiting = self._waiting, {}
        for read in reads:
            self._waiting.setdefault(read.requester, deque()).append(read)
        for requester, waiting in later.items():
            self._waiting.setdefault(requester, deque()).extend(waiting)


def as_error(error: Exception) -> TqError:
    """Convert a read's exception to an error reply."""
    return error if isinstance(error, TqError) else TqError(str(error))


def as_reply(result: Reply | Exception) -> Reply | TqError:
    return as_error(result) if isinstance(result, Exception) else result


def _attempt(job: Callable[[], Any]) -> Any:
    try:
        return job()
    except Exception as error:  # noqa: BLE001  returned to the requester
        return error
