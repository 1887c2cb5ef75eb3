"""Keeps the objects that replays have read, since each later replay needs them again."""

from tq.app.interpreter.shared_locks import new_shared_lock
from tq.model.limits import OFFLOADED_BYTES_MAX

CACHE_BYTES_MAX = OFFLOADED_BYTES_MAX


class ObjectCache:
    """A cache of offloaded objects that drops the least recently used.

    Names are hashes, so none is ever stale.
    """

    def __init__(self) -> None:
        self._objects: dict[bytes, bytes] = {}
        self._size = 0
        self._lock = new_shared_lock()

    def get(self, digest: bytes) -> bytes | None:
        with self._lock:
            if (data := self._objects.pop(digest, None)) is not None:
                self._objects[digest] = data
            return data

    def add(self, digest: bytes, data: bytes) -> None:
        with self._lock:
            self._size += len(data) - len(self._objects.pop(digest, b""))
            self._objects[digest] = data
            while self._size > CACHE_BYTES_MAX:
                self._size -= len(self._objects.pop(next(iter(self._objects))))
