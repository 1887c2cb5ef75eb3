"""Brokers forked from a process that has already imported them. Imports are most of a broker's start.

Each is a real process, with its own group, log, sockets and files. But it shares memory with the others, is
not the caller's child, and skips Python's finalization. Start the command itself to test any of those.
"""

import faulthandler
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path

PRELOADED = [
    *("lab.forked", "tq.broker.main", "tq.broker.node", "tq.broker.api.rest.server"),
    *("tq.broker.reload", "tq.config.flags", "uvloop"),
]
"""Not gRPC, which reads its settings at import and is not safe to fork."""
START_VARIABLES = ("PYTHON", "LD_", "MALLOC_", "TZ")
"""The prefixes of the variables that act only when an interpreter starts."""


def _start_variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith(START_VARIABLES)}


_ORIGINAL_VARIABLES = _start_variables()


def can_fork(added: Mapping[str, str]) -> bool:
    """Whether a fork would obey this process's environment, with `added`, as a new interpreter does."""
    return (
        all(name.startswith(("TQ_", "AWS_")) for name in added) and _start_variables() == _ORIGINAL_VARIABLES
    )


class ForkedBroker:
    """A forked broker, with the members of `subprocess.Popen` that `lab.processes.Process` uses."""

    def __init__(self, command: Sequence[str], log_path: Path, env: Mapping[str, str]) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(PRELOADED)
        reader, writer = context.Pipe(duplex=False)
        self._process = context.Process(target=_serve, args=(command, log_path, env, writer), daemon=True)
        with reader:
            with writer:
                self._process.start()
            self.pid: int = reader.recv()  # from now on, its group can be signalled

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired("tq-broker", timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)


def _serve(command: Sequence[str], log_path: Path, env: Mapping[str, str], started: Connection) -> None:
    from tq.broker.main import main

    os.setsid()
    with log_path.open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ.clear()
    os.environ.update(env)
    faulthandler.enable()
    sys.argv = list(command)
    sys.orig_argv = [sys.executable, *command]  # a broker that restarts itself executes this
    with started:
        started.send(os.getpid())
    sys.exit(main())
