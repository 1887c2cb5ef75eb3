"""Runs a program's commands, and records what the program sees of them."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from typing import Any

from tests.differential.journal import Journal
from tests.differential.programs import Program

LINES = 20_000
"""More than a pipe holds."""
WORKER_KILLED = "worker-killed"
"""The file in a program's directory that lets its command go on."""
COMMAND_FINISHED = "command-finished"
WAITS_MAX = 6_000
"""For that file, of 50 ms each, so that no command outlives a failed run for long."""


def marker(program: Program) -> str:
    """The line that each command writes to both of its streams."""
    return f"<output of {program.name}>"


def run_commands(program: Program, journal: Journal) -> None:
    commands: list[subprocess.Popen[bytes]] = []
    with _Launch(program, journal) as launch:
        with launch.starting():
            for _ in range(program.command.count):
                commands.append(subprocess.Popen(launch.arguments, **launch.options))
                launch.pids.append(commands[-1].pid)
        for command in commands:
            output, _ = command.communicate()
            launch.record_exit(command.returncode, output)


async def async_run_commands(program: Program, journal: Journal) -> None:
    commands: list[asyncio.subprocess.Process] = []
    with _Launch(program, journal) as launch:
        with launch.starting():
            for _ in range(program.command.count):
                commands.append(await asyncio.create_subprocess_exec(*launch.arguments, **launch.options))
                launch.pids.append(commands[-1].pid)
        for command in commands:
            output, _ = await command.communicate()
            launch.record_exit(command.returncode, output)


class _Launch(ExitStack):
    """The streams of one call's commands. They wait for the end of their input, so all run at once."""

    def __init__(self, program: Program, journal: Journal) -> None:
        super().__init__()
        self._program = program
        self._journal = journal
        self._output_path = journal.directory / "output"
        self._facts: set[str] = set()
        self.pids: list[int] = []
        self.arguments = ("sh", "-c", self._script(), str(journal.directory))
        self.callback(self._record)
        reading, self._input = os.pipe()
        self.callback(os.close, reading)
        self.options: dict[str, Any] = {
            "stdin": reading,
            "stdout": self._open_output(),
            "stderr": subprocess.STDOUT if program.command.merges_stderr else None,
            "start_new_session": program.command.is_detached,
        }
        self.callback(self._read_output)

    @contextmanager
    def starting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._facts.add(f"cannot start: {errno.errorcode[error.errno]}")
        finally:
            os.close(self._input)
        if self._program.loses_worker:
            self._journal.record("waiting", {"task": os.getpid(), "command": self.pids[0]})

    def record_exit(self, code: int, output: bytes | None) -> None:
        self._facts.add(f"exit code {code}")
        if output is not None:
            self._facts.add(f"{len(output.splitlines())} lines in the pipe")

    def _script(self) -> str:
        command, text = self._program.command, marker(self._program)
        lines = ["read -r _"]
        if command.loses_worker:
            is_waiting = f'[ ! -e "$0/{WORKER_KILLED}" ] && [ $((waits += 1)) -lt {WAITS_MAX} ]'
            lines.append(f"waits=0; while {is_waiting}; do sleep 0.05; done")
        lines += [f"echo '{text}'", f"echo '{text}' >&2"]
        if command.output != "inherited" and not self._program.has_many_commands:
            lines.append(f"seq {LINES}")
        if command.loses_worker:
            lines.append(f'echo >>"$0/{COMMAND_FINISHED}"')
        if command.output in ("file", "sys.stdout", "descriptor 1"):
            lines.append("[ -f /dev/stdout ] || exit 9")  # as a command that seeks in its output would
        return "\n".join([*lines, f"exit {command.exit_code}"])

    def _open_output(self) -> Any:
        """Return the `stdout` of the commands."""
        output = self._program.command.output
        unnamed = {"inherited": None, "pipe": subprocess.PIPE, "discarded": subprocess.DEVNULL}
        if output in unnamed:
            return unnamed[output]
        self._output_path.write_text("")
        file = self.enter_context(self._output_path.open("a"))
        if output == "sys.stdout":
            self.enter_context(redirect_stdout(file))
            return sys.stdout
        if output == "descriptor 1":
            original = os.dup(1)
            self.callback(os.close, original)
            self.callback(os.dup2, original, 1)
            os.dup2(file.fileno(), 1)
            return None
        return file

    def _read_output(self) -> None:
        if self._output_path.exists():
            self._facts.add(f"{len(self._output_path.read_bytes().splitlines())} lines in the file")

    def _record(self) -> None:
        self._journal.record("commands", {"started": len(self.pids), "facts": sorted(self._facts)})
