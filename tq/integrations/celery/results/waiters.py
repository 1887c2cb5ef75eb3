"""Records which result objects wait for each key. Before 5.7, Celery knows only one object for each task."""

import os
import threading
from typing import Any
from weakref import ref


class Waiters:
    """Holds weak references to the `AsyncResult` objects that wait for each key.

    Threads, greenlets and finalizers may use it. Objects of one task are equal, so it compares identities.
    """

    def __init__(self) -> None:
        self._by_key: dict[str, tuple[ref[Any], ...]] = {}
        self._locks: dict[int, threading.RLock] = {}
        """A lock for each process, by its id, because a fork may copy a lock that is held."""

    def of(self, key: str) -> list[Any]:
        """Return the objects that still lack the result."""
        found = (each() for each in self._by_key.get(key, ()))
        return [each for each in found if each is not None and not each.on_ready.ready]

    def awaited_keys(self) -> list[str]:
        return list(self._by_key)

    def add(self, key: str, result: Any) -> None:
        with self._lock():
            self._by_key[key] = (*self._without(key, result), ref(result))

    def discard(self, key: str, result: Any = None) -> None:
        """Forget `result`, and the key's other objects that have been freed or have their result."""
        if key not in self._by_key:
            return
        with self._lock():
            if others := self._without(key, result):
                self._by_key[key] = others
            else:
                self._by_key.pop(key, None)

    def _without(self, key: str, result: Any) -> tuple[ref[Any], ...]:
        return tuple(ref(each) for each in self.of(key) if each is not result)

    def _lock(self) -> threading.RLock:
        pid = os.getpid()
        return self._locks.get(pid) or self._locks.setdefault(pid, threading.RLock())
