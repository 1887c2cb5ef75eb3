"""Locks that all the tasks of a process share, and that a stopped task therefore must not keep.

On Python 3.14, Stopped can arrive after `with` has taken a lock and before its block begins, so that nothing
releases the lock. A reentrant lock knows its owner, which can thus release it once the handler has ended.
"""

import _thread
from contextlib import suppress
from weakref import ref

_LOCKS: set[ref[_thread.RLock]] = set()
"""Weak references to the shared locks. A WeakSet cannot be copied while another thread adds to it."""


def new_shared_lock() -> _thread.RLock:
    """Create a lock that the worker releases after a stop. The worker's main loop must never wait for it."""
    lock = _thread.RLock()
    _LOCKS.add(ref(lock, _LOCKS.discard))
    return lock


def release_shared_locks() -> None:
    """Release the shared locks that this thread holds."""
    for reference in _LOCKS.copy():
        release_if_held(reference())


def release_if_held(lock: object) -> None:
    """Release a reentrant lock as often as this thread has taken it. Any other object is ignored."""
    with suppress(RuntimeError):  # it is free, or another thread has it
        while isinstance(lock, _thread.RLock):
            lock.release()
