"""Where one group of scenarios is played: its namespace, its code, its Apps and its workers."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from threading import Lock, Semaphore
from typing import Any, NamedTuple, TypeVar

import tq
from lab.processes import Process
from tests.differential.journal import Journal
from tests.differential.scenarios.dimensions import Scenario
from tests.support.waiting import DEADLINE_S, wait_until
from tq.messages import CreateNamespace

T = TypeVar("T")

APPS = Path(__file__).with_name("apps")
POLL_S = 0.2
"""Hundreds of scenarios poll at once."""
BROKER_POLL_S = 1.0
"""For the polls that cost a request."""
PARKED = "parked"


class Installation(NamedTuple):
    """The version under test, with the address of its broker.

    earlier_pythons: for each deploy that upgrades tq, the interpreter of the worker that runs before it.
    """

    address: str
    python: Sequence[str]
    earlier_pythons: dict[str, Sequence[str]]
    node_sdk: str


class Site:
    """Gives a group of scenarios a namespace and a directory, both named after the group.

    starting: all sites share it, and hold it while a worker starts.
    """

    def __init__(
        self, installation: Installation, directory: Path, scenarios: list[Scenario], starting: Semaphore
    ) -> None:
        self.installation = installation
        self.directory = directory
        self.scenarios = scenarios
        self.family = scenarios[0].family
        self.address = f"tq://{installation.address}/{directory.name}"
        self.starting = starting
        self._resources = ExitStack()
        self._lock = Lock()
        self._is_closed = False
        self.client = self._resources.enter_context(tq.Client(self.address))

    def create(self) -> None:
        for scenario in self.scenarios:
            self.journal(scenario).create()
        described = [{"name": each.name, **asdict(each)} for each in self.scenarios]
        (self.directory / "scenarios.json").write_text(json.dumps(described))
        with tq.Client(self.installation.address) as client:
            client.call(CreateNamespace(self.directory.name))

    def close(self) -> None:
        """Kill the workers, and end every wait. Any thread may call it, more than once."""
        with self._lock:
            self._is_closed = True
            self._resources.close()

    def journal(self, scenario: Scenario) -> Journal:
        return Journal(self.directory, scenario)

    def create_app(self, **options: Any) -> tq.App:
        """Return an App without tasks, for a sender."""
        app = tq.App(self.address, send_timeout=DEADLINE_S, **options)
        self._resources.callback(app.close)
        return app

    def install_code(self) -> None:
        """Give the workers a copy of the App, so that only a scenario's own edits change their code."""
        shutil.copy(APPS / "main.py", self.directory / "main.py")
        shutil.copy(APPS / f"{self.family}.py", self.directory / "tasks.py")

    def start_worker(self, *arguments: str, python: Sequence[str] = (), **variables: str) -> Process:
        """Start a Python worker with a slot for each task, and wait until it is ready."""
        command = (
            *(*(python or self.installation.python), "-m", "tq.worker.main", "main:app", *arguments),
            *("--concurrency", str(3 * len(self.scenarios)), "--heartbeat-interval", str(DEADLINE_S)),
        )
        with self.starting:
            worker = self.start(command, **variables)
            worker.wait_for_event("ready")
        return worker

    def start(self, command: Sequence[str], **variables: str) -> Process:
        with self._lock:
            self._check_open()
            process = Process(
                command,
                log_path=self.directory / "worker.log",
                env={"TQ_BROKER_ADDR": self.address, **variables},
                directory=self.directory,
            )
            self._resources.callback(process.kill)
        return process

    def play_each(self, play: Callable[[Any], T]) -> list[T]:
        """Call `play` with every scenario at once."""
        with ThreadPoolExecutor(len(self.scenarios)) as threads:
            return list(threads.map(play, self.scenarios))

    def wait(self, scenario: Scenario, what: str, condition: Callable[[], T], every: float = POLL_S) -> T:
        def check() -> T:
            self._check_open()
            return condition()

        return wait_until(check, what=f"{what}, in {self.directory}, of {scenario}", every=every)

    def wait_for_record(self, scenario: Scenario, event: str) -> Any:
        """Return the first value of an event in the scenario's journal."""
        return self.wait(scenario, repr(event), lambda: self.journal(scenario).read(event))[0]

    def wait_for_fate(self, scenario: Scenario, handle: Any) -> str:
        return self.wait(scenario, "the end of a task", lambda: fate_of(handle), BROKER_POLL_S)

    def wait_for_empty_queue(self, scenario: Scenario) -> None:
        """Once a task's attempt has stopped, the commit that ends one task submits whatever follows it."""

        def is_empty() -> bool:
            return all(each.has_ended for each in self.client.list_tasks(queue=scenario.name).tasks)

        self.wait(scenario, "the end of all tasks", is_empty, BROKER_POLL_S)

    def _check_open(self) -> None:
        if self._is_closed:
            raise CancelledError(f"{self.directory.name} has been closed")


def fate_of(handle: Any) -> str | None:
    """Return the status of a task that has ended, or PARKED. Return None if the task is unfinished."""
    info = handle.info()
    if info.has_ended:
        return info.status
    return PARKED if getattr(info, "is_parked", False) else None
