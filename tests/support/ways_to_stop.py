"""The ways in which a platform or a person stops a worker. Nothing here depends on the worker's language."""

import os
import signal
import sys
from contextlib import suppress
from typing import NamedTuple

import psutil

PROCESS, GROUP, EVERY = "process", "group", "every"
"""Who gets a signal: the process that was started, its process group, or it and all its descendants."""

WITH_DEFAULT_SIGNALS = (
    sys.executable,
    "-Ic",
    "import os, signal as s, sys\n"
    "for number in (s.SIGINT, s.SIGHUP, s.SIGQUIT): s.signal(number, s.SIG_DFL)\n"
    "import resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
    "os.execv(sys.argv[1], sys.argv[1:])",
)
"""Put before a command. Under `nohup` or in the background, it would inherit these signals as ignored."""


class WayToStop(NamedTuple):
    """A signal, and who gets a SIGKILL once the worker drains, if anyone."""

    number: signal.Signals
    target: str
    then_kill: str = ""

    def __str__(self):
        kill = f"-kill-{self.then_kill}" if self.then_kill else ""
        return f"{self.number.name}-{self.target}{kill}"

    @property
    def lets_tasks_finish(self):
        return self.number != signal.SIGQUIT and not self.then_kill


SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
WAYS_TO_STOP = (
    *(WayToStop(number, target) for number in SIGNALS for target in (PROCESS, GROUP, EVERY)),
    WayToStop(signal.SIGTERM, PROCESS, then_kill=PROCESS),  # a supervisor program
    WayToStop(signal.SIGTERM, PROCESS, then_kill=EVERY),  # Docker and Kubernetes
    WayToStop(signal.SIGTERM, EVERY, then_kill=EVERY),  # Heroku and systemd
    WayToStop(signal.SIGINT, GROUP, then_kill=GROUP),  # `timeout -s INT -k`
)


def family_of(pid):
    """Return a process and its descendants, parents first."""
    root = psutil.Process(pid)
    return [root, *root.children(recursive=True)]


def send(pid, number, target):
    """Signal a worker that leads its process group.

    With EVERY, the descendants come first. That is the worst order: they die before the worker knows why.
    """
    if target == EVERY:
        send_to_all(reversed(family_of(pid)), number)
    else:
        (os.killpg if target == GROUP else os.kill)(pid, number)


def send_to_all(processes, number):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def reads_the_gate(process):
    """A command that opened the gate only after it was closed would wait for ever."""
    directory = f"/proc/{process.pid}/fd"
    try:
        return any(os.readlink(f"{directory}/{fd}").endswith("/gate") for fd in os.listdir(directory))
    except OSError:
        return False
