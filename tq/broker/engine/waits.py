"""Questions that stay open until their task ends: `GetTask` with `wait_ms`."""

from __future__ import annotations

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Container
from functools import partial
from typing import NamedTuple

from tq.broker.backend import Answer, Peer
from tq.broker.engine.waiters import Waiters
from tq.errors import BrokerUnavailable
from tq.verbs import GetTask


class _Wait(NamedTuple):
    request: GetTask
    answer: Answer
    timer: TimerHandle
    take_back: Callable[[], None]

    def close(self) -> None:
        self.timer.cancel()
        self.take_back()


class LongPolls:
    def __init__(
        self,
        loop: AbstractEventLoop,
        waiters: Waiters,
        living: Container[bytes],
        look: Callable[[Peer, GetTask, Answer], None],
    ) -> None:
        """living: the tasks that have not ended. look: answers with the task as it is."""
        self._loop = loop
        self._waiters = waiters
        self._living = living
        self._look = look
        self._open: dict[Peer, dict[object, _Wait]] = {}

    def add(self, peer: Peer, request: GetTask, answer: Answer) -> None:
        """Answer when the task ends or the time is up, whichever is first."""
        key = object()
        take_back = self._waiters.add_callback(request.task_id, partial(self._told, peer, key))
        timer = self._loop.call_later(request.wait_ms / 1000, self._end, peer, key)
        self._open.setdefault(peer, {})[key] = _Wait(request, answer, timer, take_back)

    def end_all(self) -> None:
        """Answer everybody with the task as it is."""
        for peer in list(self._open):
            for wait in self._open.pop(peer).values():
                wait.close()
                self._look(peer, wait.request, wait.answer)

    def release(self, peer: Peer) -> None:
        """The peer is gone, and nothing is looked up for it."""
        for wait in self._open.pop(peer, {}).values():
            wait.close()
            wait.answer(BrokerUnavailable("the connection that asked is gone"))

    def _told(self, peer: Peer, key: object) -> None:
        """The task has ended. If it was retried before that was told, the wait goes on."""
        wait = self._open.get(peer, {}).get(key)
        if wait is not None and wait.request.task_id in self._living:
            take_back = self._waiters.add_callback(wait.request.task_id, partial(self._told, peer, key))
            self._open[peer][key] = wait._replace(take_back=take_back)
        else:
            self._end(peer, key)

    def _end(self, peer: Peer, key: object) -> None:
        waits = self._open.get(peer, {})
        wait = waits.pop(key, None)
        if wait is None:
            # Over already: the end of the task was still on its way from the disk then.
            return
        if not waits:
            del self._open[peer]
        wait.close()
        self._look(peer, wait.request, wait.answer)
