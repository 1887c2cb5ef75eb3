"""Ends processes together with their descendants, without blocking the caller."""

import signal
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

import psutil

from tq import host

GRACE_S = 4.0
"""The time between SIGTERM and SIGKILL. It is over before the first retry of the default backoff."""
GRACE_S_MIN = 0.3
"""The time between SIGTERM and SIGKILL if this process is about to exit."""
EXIT_WAIT_S = 2.0
"""How long a worker that exits waits until the signals have been sent."""

_endings: dict[threading.Thread, threading.Event] = {}
"""The threads that are ending processes, each with the event that makes it send SIGKILL early."""


def end_process_trees(find_roots: Callable[[], list[int]], grace_s: float = GRACE_S) -> None:
    """Send SIGTERM and then SIGKILL to processes, and to their descendants in this process's group.

    That takes a thread, because finding descendants reads the whole process table. It misses those whose
    parent has already exited.
    """
    is_due = threading.Event()

    def end() -> None:
        try:
            if processes := _with_descendants(_processes(find_roots())):
                _send(signal.SIGTERM, processes)
                time.sleep(GRACE_S_MIN)
                is_due.wait(grace_s - GRACE_S_MIN)
                _send(host.KILL_SIGNAL, _with_descendants(processes))
        finally:
            del _endings[thread]

    thread = threading.Thread(target=end, name="tq-commands", daemon=True)
    _endings[thread] = is_due
    try:
        thread.start()
    except RuntimeError:  # thread limit reached
        del _endings[thread]
        _send(host.KILL_SIGNAL, _with_descendants(_processes(find_roots())))


def finish_endings() -> None:
    """Send the signals that are still due, and block until then. Call before the process exits."""
    endings = _endings.copy()
    deadline = time.monotonic() + EXIT_WAIT_S
    for is_due in endings.values():
        is_due.set()
    for thread in endings:
        with suppress(RuntimeError):  # it has yet to start
            thread.join(deadline - time.monotonic())


def _processes(pids: list[int]) -> list[psutil.Process]:
    processes = []
    for pid in pids:
        with suppress(psutil.Error):
            processes.append(psutil.Process(pid))
    return processes


def _with_descendants(roots: Iterable[psutil.Process]) -> list[psutil.Process]:
    """List processes with their descendants.

    Parents come first, so that a shell does not go on to its next command.
    """
    found: dict[psutil.Process, None] = {}
    for root in roots:
        if root not in found:
            with suppress(psutil.Error):
                found |= dict.fromkeys([root, *root.children(recursive=True)])
    return list(found)


def _send(number: int, processes: list[psutil.Process]) -> None:
    """Signal the processes. psutil refuses to signal a process whose id has been reused."""
    for process in processes:
        with suppress(psutil.Error, OSError):
            if host.is_in_own_group(process.pid):
                process.send_signal(number)
