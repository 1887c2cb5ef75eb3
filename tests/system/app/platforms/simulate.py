"""Runs `scenarios` after removing what another system's Python lacks: `python simulate.py windows|macos`.

Libraries choose their code by the real platform, so they are imported first. tq is imported afterwards.
"""

import asyncio
import importlib
import os
import signal
import socket
import sys
from functools import partial
from pathlib import Path

LIBRARIES = (
    *("psutil", "celery.apps.worker", "celery.backends.base", "kombu.transport.virtual", "django.db.models"),
    *("sqlalchemy.orm", "typer", "rich.console", "getpass", "pdb"),
)
LINUX_ONLY = {
    "os": "sched_getaffinity sched_setaffinity memfd_create pidfd_open eventfd fdatasync posix_fallocate"
    " posix_fadvise pipe2 splice O_DIRECT waitid",
    "select": "epoll",
    "selectors": "EpollSelector",
    "signal": "SIGRTMIN SIGRTMAX SIGPWR pidfd_send_signal sigwaitinfo sigtimedwait",
    "socket": "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK TCP_INFO SO_PEERCRED",
    "time": "pthread_getcpuclockid CLOCK_BOOTTIME",
}
POSIX_ONLY = {
    "os": "fork forkpty register_at_fork killpg getuid geteuid getgid getegid getpgid getpgrp setpgid setsid"
    " uname getloadavg sysconf statvfs pread pwrite readv writev fchmod fchown chown mkfifo nice wait wait4"
    " set_blocking get_blocking WNOHANG O_CLOEXEC O_DIRECTORY O_NONBLOCK O_NOFOLLOW",
    "faulthandler": "register unregister",
    "mmap": "MAP_SHARED MAP_PRIVATE MAP_ANONYMOUS PROT_READ PROT_WRITE",
    "select": "poll POLLIN POLLOUT POLLERR POLLHUP PIPE_BUF",
    "selectors": "PollSelector",
    "signal": "alarm pause setitimer siginterrupt pthread_kill pthread_sigmask sigwait SIG_BLOCK SIG_SETMASK",
    "socket": "AF_UNIX MSG_DONTWAIT SO_REUSEPORT send_fds recv_fds",
    "time": "tzset clock_gettime clock_gettime_ns CLOCK_MONOTONIC",
}
POSIX_MODULES = ("fcntl", "termios", "tty", "pty", "resource", "pwd", "grp", "syslog", "uvloop")
WINDOWS_SIGNALS = {"SIGABRT", "SIGFPE", "SIGILL", "SIGINT", "SIGSEGV", "SIGTERM"}
SELECTOR_LOOP_ONLY = ("add_signal_handler", "remove_signal_handler", "add_reader", "add_writer")


def remove(names_by_module):
    for module, names in names_by_module.items():
        for name in names.split():
            vars(importlib.import_module(module)).pop(name, None)


def hide_linux_files(event, arguments):
    """Except from psutil, which has other sources on other systems."""
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc/", "/sys/")):
        frame = sys._getframe()
        while frame is not None and not frame.f_globals["__name__"].startswith("psutil"):
            frame = frame.f_back
        if frame is None:
            raise FileNotFoundError(arguments[0])


def leave_linux():
    importlib.import_module("psutil")
    remove(LINUX_ONLY)
    if hasattr(os, "process_cpu_count"):
        os.process_cpu_count = os.cpu_count  # as `os` defines it where there is no affinity
    sys.addaudithook(hide_linux_files)


def become_windows():
    socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)  # Windows has an emulation
    remove(POSIX_ONLY)
    remove({"signal": " ".join(signal.Signals.__members__.keys() - WINDOWS_SIGNALS)})
    sys.modules.update(dict.fromkeys(POSIX_MODULES))
    for name in SELECTOR_LOOP_ONLY:
        setattr(asyncio.SelectorEventLoop, name, getattr(asyncio.AbstractEventLoop, name))  # which raises


if __name__ == "__main__":
    import pytest

    for library in LIBRARIES:
        importlib.import_module(library)
    for name in [name for name in sys.modules if name.partition(".")[0] == "tq"]:  # kombu's entry point
        del sys.modules[name]
    leave_linux()
    if sys.argv[1] == "windows":
        become_windows()
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options = ["-q", "-c", os.devnull, "--noconftest", "-p", "no:cacheprovider", "-p", "tq.testing"]
    sys.exit(pytest.main([*options, str(Path(__file__).with_name("scenarios.py"))]))
