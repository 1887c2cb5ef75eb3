"""Run the commands and examples of the README, the quickstart and the Python pages as printed."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from urllib.request import Request, urlopen

import pytest

from lab.ports import ReservedPort
from lab.processes import Process, broker_address, program
from tests.support.paths import ROOT

BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
DEFAULT_ADDRESS = "127.0.0.1:6379"
DEFAULT_REST = "localhost:8080"
COMMAND_SECONDS_MAX = 60


class Block(NamedTuple):
    """A fenced block. language: `python`, or empty for commands."""

    language: str
    text: str


def blocks_of(page: str) -> list[Block]:
    return [Block(*found) for found in BLOCK.findall((ROOT / page).read_text())]


BLOCKS = blocks_of("docs/quickstart.md")


class Newcomer:
    """Runs documented commands in an empty directory, on free ports."""

    def __init__(self, directory: Path, processes: ExitStack) -> None:
        self.directory = directory
        self._processes = processes
        self._environment = {
            "TQ_PORT": "0",
            "TQ_REST_PORT": "0",
            "TQ_GRPC_PORT": "0",
            "TQ_LOG_FORMAT": "json",
        }

    def start(self, command: str) -> Process:
        """A command that stays in its terminal."""
        name, *arguments = command.split()
        log_path = self.directory / f"{'-'.join(command.replace('/', '-').split())}.log"
        process = Process(
            [program(name), *arguments], log_path=log_path, env=self._environment, directory=self.directory
        )
        return self._processes.enter_context(process)

    def reserve_broker_port(self) -> None:
        port = self._processes.enter_context(ReservedPort()).number
        self._environment["TQ_BROKER_ADDR"] = f"127.0.0.1:{port}"

    def start_broker(self, command: str) -> None:
        broker = self.start(command)
        self._environment["TQ_BROKER_ADDR"] = broker_address(broker)
        self._rest = broker.wait_for_event("ready", COMMAND_SECONDS_MAX)["addresses"]["rest"]

    def curl(self, command: str) -> dict[str, object]:
        """Emulate the curl command and return the JSON response."""
        _, _, url, *options = shlex.split(command)
        given = dict(zip(options[::2], options[1::2], strict=True))
        body = given["-d"].encode() if "-d" in given else None
        headers = dict([given["-H"].split(": ", 1)]) if "-H" in given else {}
        request = Request(f"http://{url}".replace(DEFAULT_REST, self._rest), body, headers)
        with urlopen(request, timeout=COMMAND_SECONDS_MAX) as response:
            found: dict[str, object] = json.load(response)
        return found

    def run(self, command: str) -> str:
        """A command that ends; what it printed. Raises when it fails."""
        name, *arguments = shlex.split(command)
        return self._run([program(name), *arguments])

    def python(self, text: str) -> str:
        """The example, run as a program; what it printed."""
        return self._run(
            [sys.executable, "-c", text.replace(DEFAULT_ADDRESS, self._environment["TQ_BROKER_ADDR"])]
        )

    def _run(self, command: list[str]) -> str:
        done = subprocess.run(
            command,
            cwd=self.directory,
            env=os.environ | self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout


@pytest.fixture
def newcomer(tmp_path: Path) -> Iterator[Newcomer]:
    with ExitStack() as processes:
        yield Newcomer(tmp_path, processes)


def test_the_page_has_the_blocks_that_are_run_here() -> None:
    starts = [block.text.splitlines()[0] for block in BLOCKS]

    assert starts == [
        "python3 -m venv .venv",
        "from tq import App",
        "tq-worker mail:app --dev",
        "from mail import send_email",
        "tq-admin submit --type mail.send_email --queue mail"
        """ --payload '{"to": "a@b.c", "subject": "hi"}' --wait""",
        "tq-broker --host 127.0.0.1",
        "tq-worker --concurrency auto",
        "tq-admin submit --type echo --payload hi --wait",
        "from tq import Client, Priority, Task",
        "curl -s localhost:8080/api/v1/tasks -H 'content-type: application/json' \\",
    ]


def test_the_readme_example_is_the_quickstart_example() -> None:
    examples = [block for block in blocks_of("README.md") if block.language == "python"]

    assert examples
    assert set(examples) <= set(BLOCKS)


def test_the_first_task_runs_in_development_mode(newcomer: Newcomer) -> None:
    _, tasks, worker, sender, json_call, *_ = (block.text for block in BLOCKS)
    (newcomer.directory / "mail.py").write_text(tasks)

    newcomer.reserve_broker_port()
    newcomer.start(worker.strip())

    assert newcomer.python(sender).splitlines() == ["sent 'hi' to a@b.c", "scheduled"]
    assert "sent 'hi' to a@b.c" in newcomer.run(json_call)


def test_the_separate_broker_and_lower_level_examples_work(newcomer: Newcomer) -> None:
    *_, broker, worker, admin, client, rest = (block.text for block in BLOCKS)

    newcomer.start_broker(broker.strip())
    newcomer.start(worker.strip())
    submitted, listed, counted = (newcomer.run(command) for command in admin.splitlines())
    in_bytes = newcomer.python(client)
    submit, wait = rest.replace("\\\n", "").splitlines()
    by_rest = newcomer.curl(wait.replace("PUT-THE-ID-HERE", str(newcomer.curl(submit)["task_id"])))

    assert "hi" in submitted
    assert "echo" in listed
    assert "completed" in listed
    assert counted.strip()
    assert in_bytes.splitlines() == ["b'hello'"]
    assert by_rest["status"] == "completed"
    assert json.loads(b64decode(str(by_rest["result"]))) == {"hello": "there"}


def test_the_pages_about_python_begin_with_examples_that_work_after_those_steps(newcomer: Newcomer) -> None:
    _, tasks, _, _, _, broker, worker, *_ = (block.text for block in BLOCKS)
    blocking, awaited, *_ = (block.text for block in blocks_of("docs/client.md"))
    app, sender, *_ = (block.text for block in blocks_of("docs/tasks.md"))

    newcomer.start_broker(broker.strip())
    newcomer.start(worker.strip())
    (newcomer.directory / "mail.py").write_text(tasks)
    newcomer.start("tq-worker mail:app --concurrency auto")

    assert newcomer.python(blocking).splitlines() == ["b'hello'", "1000"]
    assert newcomer.python(awaited).splitlines() == ["b'hello'"]
    newcomer.python(app)
    task_id, result, status, here = newcomer.python(sender).splitlines()
    assert result == here == "sent 'hi' to a@b.c"
    assert status == "scheduled"
    assert task_id in newcomer.run(f"tq-admin status {task_id}")


def test_the_workflow_examples_print_what_their_comments_say(newcomer: Newcomer) -> None:
    tasks, chains, *_ = (block.text for block in blocks_of("docs/workflows.md"))
    durable_task, signals, *_ = (block.text for block in blocks_of("docs/durable-tasks.md"))
    (newcomer.directory / "flows.py").write_text(tasks + durable_task)

    newcomer.reserve_broker_port()
    newcomer.start("tq-worker flows:app --dev")

    for example in (chains, signals):
        promised = re.findall(r"(?m)^print\(.*  # (.*)$", example)
        assert promised
        assert newcomer.python(example).splitlines() == promised
