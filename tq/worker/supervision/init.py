"""`tq-worker --init`: a small parent that forwards signals, reaps orphans and outlives the lease keeper.

A container or a systemd unit ends with its main process, which would kill the lease keeper before it has
reported a crash. And a worker cannot reap orphans itself: it would take the exit codes that its tasks wait
for. This process starts nothing but the worker, so it may reap every child.
"""

import os
import signal
import socket
from contextlib import suppress
from typing import NoReturn

from tq import host
from tq.worker.parent_link import CRASH_REPORT_WAIT_S, STOP_NOW
from tq.worker.signals import ALL_SIGNALS, OWNED_SIGNALS


def adopts_orphans() -> bool:
    """Whether this is a container's first process or a subreaper."""
    return os.getpid() == 1 or host.is_subreaper()


def is_single_threaded() -> bool:
    """Whether this process has one thread, counting those of native libraries. False if unknown."""
    with suppress(OSError):
        return len(os.listdir("/proc/self/task")) == 1
    return False


def fork_under_init() -> socket.socket:
    """Fork, and return in the child with its link. The parent becomes its init process and never returns."""
    handled = {*ALL_SIGNALS, signal.SIGABRT, signal.SIGCHLD}
    ours, theirs = socket.socketpair()
    host.become_subreaper()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    on_child_exit = signal.signal(signal.SIGCHLD, lambda number, frame: None)  # an ignored one is discarded
    if pid := os.fork():
        theirs.close()
        _run_init(pid, ours, handled)
    signal.signal(signal.SIGCHLD, on_child_exit)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    ours.close()
    return theirs


def _run_init(pid: int, link: socket.socket, handled: set[signal.Signals]) -> NoReturn:
    link.settimeout(CRASH_REPORT_WAIT_S)
    code = _serve_until_exit(pid, link, handled)
    with suppress(OSError):
        link.sendall(b"%d\n" % code)
        link.recv(1)
    _reap_children()
    _exit_like(code)


def _serve_until_exit(pid: int, link: socket.socket, handled: set[signal.Signals]) -> int:
    """Return the worker's return code."""
    is_stopping = False
    while True:
        number = signal.sigwait(handled)
        if number == signal.SIGCHLD:
            if (code := _reap_children().get(pid)) is not None:
                return code
            continue
        if number in OWNED_SIGNALS:
            if is_stopping:
                with suppress(OSError):
                    link.send(STOP_NOW)
            is_stopping = True
        os.kill(pid, number)


def _reap_children() -> dict[int, int]:
    """Return the return codes of the children that have exited, by process id."""
    codes = {}
    with suppress(ChildProcessError):
        while (found := os.waitpid(-1, os.WNOHANG))[0]:
            codes[found[0]] = os.waitstatus_to_exitcode(found[1])
    return codes


def _exit_like(code: int) -> NoReturn:
    """Exit with a child's code. A death by a signal becomes 128 plus its number, as in a shell."""
    if -code in OWNED_SIGNALS:  # the App was still loading; systemd takes only the signal for a clean stop
        signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    os._exit(code if code >= 0 else 128 - code)
