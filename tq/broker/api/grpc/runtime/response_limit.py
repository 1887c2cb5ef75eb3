"""Limit the bytes of unread large unary responses per connection.

Small responses are bounded by the stream limit, and streamed messages by flow control.
"""

from collections import Counter
from collections.abc import Callable
from typing import Protocol

from tq.errors import RateLimited

LARGE_BYTES = 64 * 1024
UNREAD_RETRY_MS = 1_000


class HasPeer(Protocol):
    namespace: str

    def peer(self) -> str: ...


class ResponseLimit:
    """Limits the bytes of large responses that each connection has not read yet.

    A connection's first response always fits. `take` and `give_back` track the server's total.
    """

    def __init__(
        self, bytes_max: int, *, take: Callable[[str, int], None], give_back: Callable[[str, int], None]
    ) -> None:
        self._bytes_max = bytes_max
        self._take = take
        self._give_back = give_back
        self._calls: dict[HasPeer, tuple[str, int]] = {}
        self._connections: Counter[str] = Counter()

    @property
    def bytes_total(self) -> int:
        return self._connections.total()

    def add(self, call: HasPeer, size: int) -> RateLimited | None:
        """Reserve `size` bytes until `drop`, or return an error if they do not fit."""
        connection = call.peer()
        unread = self._connections[connection]
        if unread and unread + size > self._bytes_max:
            return RateLimited(
                f"{unread} bytes of responses are unread on this connection; read them first",
                retry_after_ms=UNREAD_RETRY_MS,
            )
        self._calls[call] = connection, size
        self._connections[connection] = unread + size
        self._take(call.namespace, size)
        return None

    def drop(self, call: HasPeer) -> None:
        """Release the call's reservation, if any."""
        connection, size = self._calls.pop(call, ("", 0))
        if size:
            self._give_back(call.namespace, size)
            self._connections[connection] -= size
            if not self._connections[connection]:
                del self._connections[connection]
