"""Whether a silent peer has not even been reached yet: over a slow line a large payload is under way for seconds.

Linux tells how far the bytes have come. Elsewhere nothing is known, and silence is silence.
"""

from __future__ import annotations

import socket
from struct import Struct
from typing import Protocol

_TCP_INFO: int | None = getattr(socket, "TCP_INFO", None)
_PROGRESS = Struct("=120xQ16xI")
"""Of `struct tcp_info` in linux/tcp.h: tcpi_bytes_acked and tcpi_notsent_bytes."""


class Socket(Protocol):
    """The one thing wanted of a socket; a loop's transport has no other."""

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...


class SendBufferProbe:
    """Looked at now and then, never for each request."""

    __slots__ = ("_taken", "_unsent")

    def __init__(self) -> None:
        self._taken = self._unsent = 0

    def is_draining(self, sock: Socket) -> bool:
        """Whether bytes had to wait here at the last look, and the peer's machine has taken some since.

        A frozen process is no such case: its machine takes what little there is at once, or, once full, no more.
        """
        had_to_wait, taken = self._unsent > 0, self._taken
        self._taken, self._unsent = _progress(sock)
        return had_to_wait and self._taken > taken


def _progress(sock: Socket) -> tuple[int, int]:
    """Bytes that the peer's machine has taken, and bytes that have not left this one."""
    if _TCP_INFO is None:
        return 0, 0
    info = sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _PROGRESS.size)
    if len(info) < _PROGRESS.size:
        return 0, 0  # an old kernel
    taken, unsent = _PROGRESS.unpack(info)
    return taken, unsent
