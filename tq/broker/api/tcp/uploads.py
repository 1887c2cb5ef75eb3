"""Leaves the rest of a burst of large writes in its senders' sockets, until the broker has room for it.

Otherwise the partial frames would reach their limit, at which the server closes connections and their senders
begin again.

1. A namespace's uploads go on freely until they have buffered `window_bytes`. An upload lasts from the first
   part of its frame until it has passed the gate.
2. After that, only those that have a turn are read. Turns go in order to frames of another `window_bytes`.
3. If no upload with a turn has become complete for IDLE_SWEEPS_MAX, their senders are slow. The turns end,
   and all go on freely until they have buffered another `window_bytes`.
"""

from collections import OrderedDict
from typing import Protocol

IDLE_SWEEPS_MAX = 5
"""How many sweeps an upload may be idle and keep its turn.

A program that starts a hundred large sends is busy for seconds, and uploads little meanwhile.
"""


class Uploader(Protocol):
    """A connection that takes turns to upload large frames."""

    @property
    def is_held(self) -> bool:
        """Whether the connection's upload is complete, and waits for admission."""
        ...

    def update_flow_control(self) -> None: ...


class UploadTurns:
    """Decides which of a namespace's large partial frames are read. Use it only from the event loop."""

    def __init__(self, window_bytes: int) -> None:
        self._window_bytes = window_bytes
        self._buffered: dict[Uploader, int] = {}
        self._buffered_bytes = 0
        self._free_bytes = window_bytes
        """How many bytes may be buffered before uploads must take turns."""
        self._turns: dict[Uploader, int] = {}
        """The size of each frame that has a turn."""
        self._turn_bytes = 0
        self._waiting: OrderedDict[Uploader, int] = OrderedDict()
        self._idle_sweeps = 0

    @property
    def is_empty(self) -> bool:
        return not self._buffered

    def is_waiting(self, uploader: Uploader) -> bool:
        return uploader in self._waiting

    def on_read(self, uploader: Uploader, buffered_bytes: int, frame_bytes: int) -> None:
        """Record that this much of a frame has arrived. The uploader is paused if it must wait."""
        self._buffered_bytes += buffered_bytes - self._buffered.get(uploader, 0)
        self._buffered[uploader] = buffered_bytes
        if uploader not in self._turns and (self._waiting or self._buffered_bytes > self._free_bytes):
            self._waiting[uploader] = frame_bytes
            self._give_turns()
            uploader.update_flow_control()

    def on_end(self, uploader: Uploader) -> None:
        """End an uploader's turn, because its frame was admitted or its connection has closed."""
        self._buffered_bytes -= self._buffered.pop(uploader)
        self._free_bytes = min(self._free_bytes, self._buffered_bytes + self._window_bytes)
        self._waiting.pop(uploader, None)
        if turn_bytes := self._turns.pop(uploader, 0):
            self._turn_bytes -= turn_bytes
            self._idle_sweeps = 0
            self._give_turns()

    def sweep(self) -> None:
        """End the turns of idle uploaders. Call it about once a second."""
        is_idle = self._waiting and not any(each.is_held for each in self._buffered)
        self._idle_sweeps = self._idle_sweeps + 1 if is_idle else 0
        if self._idle_sweeps >= IDLE_SWEEPS_MAX:
            self._idle_sweeps = 0
            self._free_bytes = self._buffered_bytes + self._window_bytes
            self._turns.clear()
            self._turn_bytes = 0
            waiting, self._waiting = self._waiting, OrderedDict()
            for uploader in waiting:
                uploader.update_flow_control()

    def _give_turns(self) -> None:
        while self._waiting and self._turn_bytes < self._window_bytes:
            uploader, frame_bytes = self._waiting.popitem(last=False)
            self._turns[uploader] = frame_bytes
            self._turn_bytes += frame_bytes
            uploader.update_flow_control()
