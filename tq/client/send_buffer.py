"""Tells a slow upload from a dead peer: on a slow link, sending a large payload can take seconds.

Uses TCP_INFO on Linux. On other systems it never reports progress.
"""

import socket
from struct import Struct
from typing import Protocol

from tq.host import LINUX_TCP_INFO

_PROGRESS = Struct("=120xQ16xI")
"""Reads tcpi_bytes_acked and tcpi_notsent_bytes from the `struct tcp_info` of linux/tcp.h."""


class Socket(Protocol):
    """The part of a socket that asyncio transports also expose."""

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...


class SendBufferProbe:
    """Samples a socket's send progress. Call it periodically, not per request."""

    __slots__ = ("_taken", "_unsent")

    def __init__(self) -> None:
        self._taken = self._unsent = 0

    def is_draining(self, sock: Socket | None) -> bool:
        """Whether data was queued at the last call and the peer has acknowledged some since.

        False for a frozen process: its kernel accepts data immediately until its buffer is full, then none.
        Also false once the connection is closing, when a transport has no socket or a closed one.
        """
        had_to_wait, taken = self._unsent > 0, self._taken
        self._taken, self._unsent = _progress(sock)
        return had_to_wait and self._taken > taken


def _progress(sock: Socket | None) -> tuple[int, int]:
    """Return (acknowledged bytes, unsent bytes)."""
    if LINUX_TCP_INFO is None or sock is None:
        return 0, 0
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, LINUX_TCP_INFO, _PROGRESS.size)
    except OSError:
        return 0, 0
    if len(info) < _PROGRESS.size:
        return 0, 0  # an old kernel
    taken, unsent = _PROGRESS.unpack(info)
    return taken, unsent
