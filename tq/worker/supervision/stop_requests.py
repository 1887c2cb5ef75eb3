"""Turns signals, and the requests of an init process, into a drain or an immediate stop."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable

from tq.worker.supervision.parent_link import STOP_NOW


class StopRequests:
    """Drains on the first signal and requeues running tasks on the second.

    Under an init process, that process counts the signals: one that is sent to the whole process group
    arrives here twice.
    """

    def __init__(
        self, drain: Callable[[], None], stop_now: Callable[[], None], init_link: socket.socket | None
    ) -> None:
        """Call on the event loop."""
        self._drain = drain
        self._stop_now = stop_now
        self._counts_signals = init_link is None
        self._was_signalled = False
        if init_link is not None:
            asyncio.get_running_loop().add_reader(init_link.fileno(), self._read, init_link)

    def on_signal(self) -> None:
        if not self._was_signalled:
            self._was_signalled = True
            self._drain()
        elif self._counts_signals:
            self._stop_now()

    def _read(self, link: socket.socket) -> None:
        try:
            request = link.recv(1)
        except OSError:
            request = b""
        if request == STOP_NOW:
            self._stop_now()
        else:  # the init process died
            asyncio.get_running_loop().remove_reader(link.fileno())
            self.on_signal()
