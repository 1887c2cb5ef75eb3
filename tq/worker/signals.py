"""Signals of a worker and of its children, and what the processes that handlers start make of them.

A forked process (a multiprocessing pool's) has its parent's signal handlers, and shares the pipe by which a signal wakes the
parent's event loop: the SIGTERM that ends it would have drained the worker. A signal that is ignored stays ignored through
fork and exec. So forks begin with the usual ends, and nothing is ignored here.
"""

from __future__ import annotations

import os
import signal
import threading

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_fork = threading.local()
"""mask: what the forking thread had blocked before."""


def reset_signals_after_fork() -> None:
    """From now on a process that is forked ends by SIGTERM and SIGINT. To be called once."""
    os.register_at_fork(before=_hold, after_in_parent=_let_go, after_in_child=_begin_anew)


def ignore_stop_signals() -> None:
    """Do nothing at either, and let no system call end early for it. On the main thread."""
    for number in STOP_SIGNALS:
        signal.signal(number, lambda number, frame: None)
        signal.siginterrupt(number, False)


def _hold() -> None:
    _fork.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def _let_go() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _fork.mask)


def _begin_anew() -> None:
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    _let_go()
