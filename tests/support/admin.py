"""Runs `tq-admin` in-process, or as a subprocess for tests of signals and terminals."""

import io
import json
import os
import subprocess
import sys
from contextlib import nullcontext, redirect_stderr, redirect_stdout
from typing import Any, NamedTuple
from unittest import mock

from lab.processes import program
from tests.support.waiting import DEADLINE_S
from tq.admin import session
from tq.admin.main import main

UNREACHABLE_ADDRESS = "127.0.0.1:1"
"""An address where nothing listens."""


class CommandResult(NamedTuple):
    """A command that has ended."""

    exit_code: int
    out: str
    errors: str


class Admin:
    """tq-admin against the broker at an address."""

    def __init__(self, address: str = UNREACHABLE_ADDRESS) -> None:
        self.address = address

    def run(self, *arguments: str, stdin: bytes = b"", **env: str) -> CommandResult:
        """Call `main` with captured, non-terminal streams.

        On a loaded machine, a broker can take longer to answer than the command waits for a connection.
        """
        must_answer = self.address != UNREACHABLE_ADDRESS and "," not in self.address
        out, errors = io.StringIO(), io.StringIO()
        given = io.TextIOWrapper(io.BytesIO(stdin))
        with (
            redirect_stdout(out),
            redirect_stderr(errors),
            mock.patch.object(sys, "stdin", given),
            mock.patch.object(session, "CONNECT_SECONDS", DEADLINE_S) if must_answer else nullcontext(),
            mock.patch.dict(os.environ, {"TQ_BROKER_ADDR": self.address} | env),
        ):
            exit_code = main(arguments)
        return CommandResult(exit_code, out.getvalue(), errors.getvalue())

    def document(self, *arguments: str, stdin: bytes = b"") -> Any:
        """Run a command that must succeed and return its JSON output."""
        done = self.run(*arguments, "--format", "json", stdin=stdin)
        assert done.exit_code == 0, done.errors
        return json.loads(done.out)

    def submit(self, *arguments: str) -> str:
        """The new task's id."""
        return str(self.document("submit", *arguments)["task_id"])

    def start(self, *arguments: str, **streams: Any) -> subprocess.Popen[bytes]:
        """Start the program as a process. stderr is a pipe; the other streams as given to Popen."""
        env = os.environ | {"TQ_BROKER_ADDR": self.address, "TERM": "xterm-256color"}
        env.pop("NO_COLOR", None)
        return subprocess.Popen([program("tq-admin"), *arguments], stderr=subprocess.PIPE, env=env, **streams)
