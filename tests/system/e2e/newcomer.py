"""Reads the code blocks of a page, and runs them in an empty directory as a new user would."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from urllib.request import Request, urlopen

from lab.ports import ReservedPort
from lab.processes import Process, broker_address, wait_until
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S

BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
DEFAULT_ADDRESS = "127.0.0.1:6379"
DEFAULT_REST = "localhost:8080"
PROMPT = """
import code, sys
console = code.InteractiveConsole()
console.showtraceback = console.showsyntaxerror = lambda *_, **__: sys.exit(repr(sys.exception()))
for line in sys.argv[1].splitlines():
    is_incomplete = console.push(line)
assert not is_incomplete, "the prompt waits for a blank line"
"""
"""Runs its argument line by line, as Python's prompt does."""


class Block(NamedTuple):
    """A fenced block."""

    language: str
    text: str

    @property
    def file_name(self) -> str | None:
        """The file that the block's first line names."""
        found = re.match(r"# (\w+\.py)\n", self.text)
        return found[1] if found else None


def blocks_of(page: str) -> list[Block]:
    return [Block(*found) for found in BLOCK.findall((ROOT / page).read_text())]


class Newcomer(ExitStack):
    """Runs documented commands on free ports. Leaving the `with` block stops what it started."""

    def __init__(self, directory: Path, address: str | None = None, path: str | None = None) -> None:
        """`address` is that of a broker that already runs, and `path` the PATH of another installation."""
        super().__init__()
        self.directory = directory
        self.address = address or f"127.0.0.1:{self.enter_context(ReservedPort()).number}"
        self.rest = f"127.0.0.1:{self.enter_context(ReservedPort()).number}"
        self._dev: Process | None = None
        self._environment = {
            "PATH": path or os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "TQ_BROKER_ADDR": self.address,
            "TQ_PORT": self.address.partition(":")[2],
            "TQ_REST_PORT": self.rest.partition(":")[2],
            "TQ_GRPC_PORT": "null",
            "TQ_LOG_FORMAT": "json",
        }

    def start(self, command: str) -> Process:
        """Start a command that stays in its terminal."""
        name, *arguments = shlex.split(command)
        return self.start_program(
            [shutil.which(name, path=self._environment["PATH"]), *arguments], "-".join(command.split())
        )

    def start_program(self, command: list[str], log_name: str = "program") -> Process:
        log_path = self.directory / f"{log_name}.log"
        process = Process(command, log_path=log_path, env=self._environment, directory=self.directory)
        return self.enter_context(process)

    def start_broker(self, command: str) -> None:
        assert broker_address(self.start(command)) == self.address

    def start_dev(self, command: str) -> None:
        """Start `tq-worker --dev`, after Ctrl-C to the one that runs."""
        if self._dev is not None:
            self._dev.send(signal.SIGINT)
            assert self._dev.wait() == 0, self._dev.log_tail()
        self._dev = self.start(command)
        self._wait_for_workers(1)

    def append(self, block: Block) -> None:
        """Add the block to its file, and wait until `--dev` has reloaded."""
        assert block.file_name
        path, draft = self.directory / block.file_name, self.directory / "draft"
        workers = self._workers_started()
        draft.write_text(f"{path.read_text()}\n\n{block.text}" if path.exists() else block.text)
        draft.replace(path)  # one change, so one reload
        if workers:
            self._wait_for_workers(workers + 1)

    def shell(self, commands: str) -> str:
        """Return what the commands printed. Raises if one fails."""
        return self._run(["bash", "-ec", commands])

    def python(self, text: str) -> str:
        """Return what the example printed. Raises if it fails."""
        return self._run([sys.executable, "-c", text.replace(DEFAULT_ADDRESS, self.address)])

    def paste(self, text: str) -> str:
        """Return what an interactive session printed for the lines. Raises on a traceback."""
        return self._run([sys.executable, "-c", PROMPT, text])

    def curl(self, command: str) -> dict[str, object]:
        """Emulate the curl command and return the JSON response."""
        _, _, url, *options = shlex.split(command)
        given = dict(zip(options[::2], options[1::2], strict=True))
        body = given["-d"].encode() if "-d" in given else None
        headers = dict([given["-H"].split(": ", 1)]) if "-H" in given else {}
        request = Request(f"http://{url}".replace(DEFAULT_REST, self.rest), body, headers)
        with urlopen(request, timeout=DEADLINE_S) as response:
            found: dict[str, object] = json.load(response)
        return found

    def _workers_started(self) -> int:
        return sum(line.get("event") == "ready" for line in self._dev.events()) if self._dev else 0

    def _wait_for_workers(self, count: int) -> None:
        assert self._dev is not None
        wait_until(
            lambda: self._workers_started() >= count or None,
            DEADLINE_S,
            what=self._dev.log_tail,
            every=0.05,
        )

    def _run(self, command: list[str]) -> str:
        done = subprocess.run(
            command,
            cwd=self.directory,
            env=os.environ | self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout
