"""Bounds the memory of large read replies across all connections and APIs.

A reply's size is known only after the read. One that does not fit is discarded, and the read is repeated in
arrival order once earlier replies have been sent. Small replies never wait.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tq.broker.backend import Peer, ReplyCallback
from tq.errors import BrokerUnavailable, TqError
from tq.messages import KvPage, Reply, TaskPage
from tq.task import TaskView

LARGE_BYTES = 256 * 1024
"""Smaller replies are bounded per connection. Measuring the total visits every connection."""
POLL_S = 0.01
WAIT_S_MAX = 20.0
"""Below the clients' and the REST server's 30 s timeout."""
WAITING_MAX = 10_000
RETRY_MS = 1_000


class _DeferredRead(NamedTuple):
    peer: Peer
    size: int
    deadline: float
    repeat: Callable[[ReplyCallback], None]
    on_reply: ReplyCallback


class ReplyBudget:
    """Use it only from the event loop. `unsent_bytes` returns the output buffered by all API servers."""

    def __init__(
        self, bytes_max: int, unsent_bytes: Callable[[], int], *, wait_s_max: float = WAIT_S_MAX
    ) -> None:
        self._bytes_max = bytes_max
        self._unsent_bytes = unsent_bytes
        self._wait_s_max = wait_s_max
        self._reserved_bytes = 0  # admitted, but not yet in an output buffer
        self._waiting: deque[_DeferredRead] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()

    def deliver(
        self,
        peer: Peer,
        repeat: Callable[[ReplyCallback], None],
        on_reply: ReplyCallback,
        reply: Reply | TqError,
    ) -> None:
        """Pass `reply` to `on_reply`, or call `repeat` for a new one when there is capacity."""
        size = _data_bytes(reply)
        if size < LARGE_BYTES:
            on_reply(reply)
        elif not self._waiting and self._reserve(size):
            self._send(size, on_reply, reply)
        elif len(self._waiting) >= WAITING_MAX:
            on_reply(_exhausted())
        else:
            deadline = self._loop.time() + self._wait_s_max
            self._waiting.append(_DeferredRead(peer, size, deadline, repeat, on_reply))
            self._schedule()

    def drop(self, peer: Peer) -> None:
        """Fail the deferred reads of a peer that has disconnected."""
        if dropped := [read for read in self._waiting if read.peer is peer]:
            self._waiting = deque(read for read in self._waiting if read.peer is not peer)
            for read in dropped:
                read.on_reply(BrokerUnavailable("the client disconnected"))

    def _reserve(self, size: int) -> bool:
        if self._reserved_bytes + self._unsent_bytes() + size > self._bytes_max:
            return False
        self._reserved_bytes += size
        return True

    def _send(self, size: int, on_reply: ReplyCallback, reply: Reply | TqError) -> None:
        on_reply(reply)
        # The servers encode and write a reply in the next loop iteration.
        self._loop.call_later(POLL_S, self._release, size)

    def _release(self, size: int) -> None:
        self._reserved_bytes -= size

    def _schedule(self) -> None:
        if self._waiting and self._timer is None:
            self._timer = self._loop.call_later(POLL_S, self._poll)

    def _poll(self) -> None:
        self._timer = None
        while self._waiting:
            read = self._waiting[0]
            if self._loop.time() >= read.deadline:
                self._waiting.popleft().on_reply(_exhausted())
            elif self._reserve(read.size):
                self._waiting.popleft().repeat(partial(self._send, read.size, read.on_reply))
            else:
                break
        self._schedule()


def _data_bytes(reply: Reply | TqError) -> int:
    if type(reply) is TaskView:
        return len(reply.payload or b"") + len(reply.result or b"") + len(reply.error)
    if type(reply) is KvPage:
        return sum(len(item.value) for item in reply.items)
    return sum(map(_data_bytes, reply.tasks)) if type(reply) is TaskPage else 0


def _exhausted() -> BrokerUnavailable:
    return BrokerUnavailable(
        "too many large replies are waiting to be sent; try again or raise broker.memory_budget_bytes",
        retry_after_ms=RETRY_MS,
    )
