"""Holds back the application's users, so that a restore loses none of their requests."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from lab.processes import ProcessFailed

CLOSE_SECONDS_MAX = 120.0


class Gate:
    """Any number of threads may be inside, but none while it is closed. A thread must not enter twice."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._inside = 0
        self._is_closed = False

    @contextmanager
    def enter(self) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: not self._is_closed)
            self._inside += 1
        try:
            yield
        finally:
            with self._changed:
                self._inside -= 1
                self._changed.notify_all()

    @contextmanager
    def closed(self) -> Iterator[None]:
        """Begins once every thread has left."""
        try:
            with self._changed:
                self._is_closed = True
                if not self._changed.wait_for(lambda: not self._inside, CLOSE_SECONDS_MAX):
                    raise ProcessFailed(f"{self._inside} users have not finished their requests")
            yield
        finally:
            with self._changed:
                self._is_closed = False
                self._changed.notify_all()


class Gates(NamedTuple):
    """`streams` closes first, because its users take long to leave. The others keep the workers busy."""

    streams: Gate
    requests: Gate
