"""The blocking client's background writer.

Generated from `tq/client/aio/writer.py` by `scripts/unasync.py`. Do not edit.
"""

import logging
import threading
from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Any

from tq.client.sync.pool import ConnectionPool
from tq.client.sync.waits import Future, Signal, clock, new_future, pause, spawn
from tq.dialling.selector import RetryState, Rng
from tq.errors import BadRequest, BrokerUnavailable, QueueFull, TqError
from tq.messages import KvDelete, KvPut, Reply

QUEUE_BYTES_MAX = 64 * 1024 * 1024
WRITE_OVERHEAD_BYTES = 2_000
"""What is added to each write's size, for its future and bookkeeping."""
BATCH_BYTES_MAX = 2 * 1024 * 1024
"""The size at which a batch of writes ends."""
BATCH_WRITES_MAX = 1_000
IDLE_SECONDS = 0.2
"""How long the background writer stays alive without work. Until then it keeps the process from exiting."""

_log = logging.getLogger("tq.client")


class _Write:
    def __init__(self, request: KvPut | KvDelete, deadline: float) -> None:
        self.request = request
        self.deadline = deadline
        self.size = WRITE_OVERHEAD_BYTES + (len(request.value) if isinstance(request, KvPut) else 0)
        self.tries = RetryState(type(request))
        self.future: Future[Any] = new_future()
        self.finished = Signal()


class BackgroundWriter:
    def __init__(self, pool: ConnectionPool, rng: Rng) -> None:
        self._pool = pool
        self._rng = rng
        self._now_s = clock()
        self._mutex = threading.Lock()
        self._queues: dict[str, deque[_Write]] = {}
        self._bytes = 0
        self._window = BATCH_WRITES_MAX
        self._runner: object = None
        self._work_arrived: Signal | None = None
        self._is_closed = False

    def send(self, request: KvPut | KvDelete, timeout_s: float) -> Future[Any]:
        """Queue a valid request. Raises QueueFull."""
        write = _Write(request, self._now_s() + timeout_s)
        with self._mutex:
            if self._is_closed:
                raise BadRequest("this client is closed; create a new one")
            if self._bytes + write.size > QUEUE_BYTES_MAX:
                raise QueueFull(f"{QUEUE_BYTES_MAX >> 20} MiB of writes are waiting to be sent; call flush()")
            if self._runner is None:
                self._runner = spawn(self._run, "tq-writer", is_daemon=False)
            self._queues.setdefault(request.key, deque()).append(write)
            self._bytes += write.size
            self._wake()
        return write.future

    def wait(self, keys: Iterable[str] | None, timeout_s: float) -> None:
        """Wait for the writes queued so far to these keys, or to all. Raises BrokerUnavailable."""
        if not self._queues:
            return
        deadline = self._now_s() + timeout_s
        for write in self._last_writes(keys):
            if not write.finished.wait(deadline - self._now_s()):
                raise BrokerUnavailable(f"an earlier write to {write.request.key!r} is still unanswered")

    def close(self) -> None:
        """Wait until each queued write has its reply or has passed its deadline."""
        with self._mutex:
            self._is_closed = True
            self._wake()
        for write in self._last_writes(None):
            write.finished.wait(write.deadline - self._now_s())

    def _last_writes(self, keys: Iterable[str] | None) -> list[_Write]:
        with self._mutex:
            queues = self._queues
            return [queues[key][-1] for key in (queues if keys is None else keys) if key in queues]

    def _wake(self) -> None:
        signal, self._work_arrived = self._work_arrived, None
        if signal is not None:
            signal.set()

    # ------------------------------------------------------------ the runner

    def _run(self) -> None:
        is_idle = False
        while True:
            with self._mutex:
                batch = self._next_batch()
                if not batch and (is_idle or self._is_closed):
                    self._runner = None
                    return
                signal = self._work_arrived = Signal()
            is_idle = not batch
            if batch:
                self._send(batch)
            else:
                signal.wait(IDLE_SECONDS)

    def _next_batch(self) -> list[_Write]:
        batch, size = [], 0
        for queue in islice(self._queues.values(), self._window):
            batch.append(queue[0])
            size += queue[0].size
            if size > BATCH_BYTES_MAX:
                break
        return batch

    def _send(self, batch: list[_Write]) -> None:
        now_s = self._now_s()
        for write in batch:
            if write.deadline <= now_s:
                self._finish(write, write.tries.timeout_error())
        batch = [write for write in batch if write.deadline > now_s]
        if not batch:
            return
        deadline = min(write.deadline for write in batch)
        replies = self._pool.try_many([write.request for write in batch], deadline - now_s)
        pause_s = 0.0
        for write, reply in zip(batch, replies, strict=True):
            if not isinstance(reply, TqError):
                self._finish(write, reply)
                continue
            try:
                pause_s = max(pause_s, write.tries.pause_s(reply, self._rng))
            except TqError as error:
                self._finish(write, error)
        # Send little more than the broker accepts, or a rate limit would reject the same writes many times.
        accepted = sum(not isinstance(reply, TqError) for reply in replies)
        self._window = min(2 * (accepted if pause_s else self._window) or 1, BATCH_WRITES_MAX)
        pause(min(pause_s, deadline - self._now_s()))

    def _finish(self, write: _Write, reply: Reply | TqError) -> None:
        key = write.request.key
        with self._mutex:
            self._bytes -= write.size
            self._queues[key].popleft()
            if not self._queues[key]:
                del self._queues[key]
        if isinstance(reply, TqError):
            _log.warning("a write to key %r failed: %s", key, reply)
        if not write.future.cancelled():
            if isinstance(reply, TqError):
                write.future.set_exception(type(reply)(reply.text, retry_after_ms=reply.retry_after_ms))
                write.future.exception()  # logged above, so asyncio need not log it again
            else:
                write.future.set_result(reply)
        write.finished.set()
