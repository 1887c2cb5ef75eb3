"""Signal handling for the worker's children and for processes that handlers start.

A forked process, such as a multiprocessing pool member, inherits the signal handlers and the event loop's
wakeup pipe, so a SIGTERM sent to it would drain the worker. Forks therefore get the default handlers back.
SIG_IGN is never used, because it is inherited across fork and exec.
"""

from __future__ import annotations

import os
import signal
import threading

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_fork = threading.local()
"""`mask` holds the forking thread's signal mask from before the fork."""


def reset_signals_after_fork() -> None:
    """Restore default SIGTERM and SIGINT handling in every future fork. Call once."""
    os.register_at_fork(before=_block_signals, after_in_parent=_restore_mask, after_in_child=_reset_in_child)


def ignore_stop_signals() -> None:
    """Make SIGTERM and SIGINT no-ops that do not interrupt system calls. Call on the main thread."""
    for number in STOP_SIGNALS:
        signal.signal(number, lambda number, frame: None)
        signal.siginterrupt(number, False)


def reclaim_stop_signals() -> None:
    """Install Python's handlers again, in case native code has replaced them. Call on the main thread.

    A JVM that a task starts does so, and would exit on SIGTERM without a drain.
    """
    for number in STOP_SIGNALS:
        signal.signal(number, signal.getsignal(number))
        signal.siginterrupt(number, False)


def _block_signals() -> None:
    _fork.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def _restore_mask() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _fork.mask)


def _reset_in_child() -> None:
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    _restore_mask()
