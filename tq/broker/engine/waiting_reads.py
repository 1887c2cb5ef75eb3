"""Holds the reads that wait for something to happen in a task. Those that wake together are paced."""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.sessions.waiters import Waiters
from tq.errors import BrokerUnavailable, TqError
from tq.messages import ReadAnswer, ReadPublished, ReadStream, Reply


@dataclass(eq=False)
class _Poll[R: (ReadStream, ReadAnswer, ReadPublished)]:
    peer: Peer
    key: Hashable
    request: R
    on_reply: ReplyCallback
    timer: TimerHandle | None = None
    stop_waiting: Callable[[], None] | None = None


class WaitingReads[R: (ReadStream, ReadAnswer, ReadPublished)]:
    """Repeats each read once its key is notified, its task has ended or its `wait_ms` is over.

    count: how many are waiting.
    """

    def __init__(
        self,
        loop: AbstractEventLoop,
        waiters: Waiters,
        read: Callable[[R], Reply | TqError],
        pace: Callable[[Callable[[], None]], None],
    ) -> None:
        """Start without waiting reads. `pace` runs a job once the event loop has time for it."""
        self.count = 0
        self._loop = loop
        self._waiters = waiters
        self._read: Callable[[R], Reply | TqError] = read
        self._pace = pace
        self._polls_of_key: dict[Hashable, dict[_Poll[R], None]] = {}
        self._polls_of_peer: dict[Peer, dict[_Poll[R], None]] = {}
        self._woken: dict[_Poll[R], None] = {}

    def add(self, peer: Peer, key: Hashable, request: R, on_reply: ReplyCallback) -> None:
        poll = _Poll(peer, key, request, on_reply)
        poll.timer = self._loop.call_later(request.wait_ms / 1000, self._end, poll)
        poll.stop_waiting = self._waiters.add_callback(request.task_id, partial(self._end, poll))
        self._polls_of_key.setdefault(key, {})[poll] = None
        self._polls_of_peer.setdefault(peer, {})[poll] = None
        self.count += 1

    def notify(self, key: Hashable) -> None:
        for poll in list(self._polls_of_key.get(key, ())):
            self._end(poll)

    def release(self, peer: Peer) -> None:
        for poll in list(self._polls_of_peer.get(peer, ())):
            self._end(poll, BrokerUnavailable("the client disconnected"))

    def end_all(self, error: TqError) -> None:
        for poll in [poll for polls in self._polls_of_key.values() for poll in polls]:
            self._end(poll, error)
        for poll in list(self._woken):
            self._reply(poll, error)

    def _end(self, poll: _Poll[R], error: TqError | None = None) -> None:
        """Reply with a new read, or with the error."""
        if poll.timer is None or poll.stop_waiting is None:
            return  # it ended while the finished task was being read
        poll.timer.cancel()
        poll.stop_waiting()
        poll.timer = poll.stop_waiting = None
        self.count -= 1
        del self._polls_of_key[poll.key][poll], self._polls_of_peer[poll.peer][poll]
        if not self._polls_of_key[poll.key]:
            del self._polls_of_key[poll.key]
        if not self._polls_of_peer[poll.peer]:
            del self._polls_of_peer[poll.peer]
        if error is None:
            self._woken[poll] = None
            self._pace(partial(self._reply, poll))
        else:
            poll.on_reply(error)

    def _reply(self, poll: _Poll[R], error: TqError | None = None) -> None:
        if poll in self._woken:
            del self._woken[poll]
            poll.on_reply(error or self._read(poll.request))
