"""The peer that represents a WebSocket or gRPC stream in its namespace's connection quota."""

from collections.abc import Callable

from tq.broker.backend import NullPeer
from tq.errors import TqError


class StreamPeer(NullPeer):
    """Represents a WebSocket or gRPC stream in its namespace's connection quota.

    It sends no requests, so it is dismissed only when the namespace is deleted.
    """

    def __init__(self, on_deleted: Callable[[TqError], None]) -> None:
        self._on_deleted = on_deleted

    def dismiss(self, error: TqError) -> None:
        self._on_deleted(error)
