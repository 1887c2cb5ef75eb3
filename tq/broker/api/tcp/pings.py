"""Pings the connections that are not being read, whose own pings the broker cannot answer.

Without a sign of life, their peers would leave for another node and send their requests again.
"""

from asyncio import AbstractEventLoop, TimerHandle
from typing import Protocol

PING_SECONDS = 0.5
"""The time between the pings of a busy broker.

A client asks other nodes about a leader that has been silent for 0.8 s, and leaves it after 3 s.
"""


class Pinged(Protocol):
    """A connection that the broker pings."""

    def ping(self) -> None: ...


class PausedPings:
    """Pings all paused connections with one timer, which runs only while there are any."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._paused: set[Pinged] = set()
        self._timer: TimerHandle | None = None

    def add(self, connection: Pinged) -> None:
        self._paused.add(connection)
        if self._timer is None:
            self._timer = self._loop.call_later(PING_SECONDS, self._ping_all)

    def discard(self, connection: Pinged) -> None:
        self._paused.discard(connection)

    def _ping_all(self) -> None:
        self._timer = self._loop.call_later(PING_SECONDS, self._ping_all) if self._paused else None
        for connection in self._paused:
            connection.ping()
