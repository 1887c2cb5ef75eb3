"""Starts the senders and workers of one trial, and follows them in their ledgers."""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from benchmarks.harness import ROOT
from benchmarks.peers.failures import workload
from benchmarks.peers.failures.cluster import Cluster
from benchmarks.peers.failures.ledger import (
    Entry,
    Kind,
    Ledger,
    processes_with,
    summarize,
    tasks_with,
    unfinished_tasks,
)
from benchmarks.peers.failures.systems import System
from lab.processes import Process, ProcessFailed, program, wait_until

BOUND_S = 60.0
"""How long a trial waits for a sender to resume, and for an accepted task to finish."""

Figures = dict[str, dict[str, float]]
"""The figures of one trial, by the system's name."""


class Clients:
    """The applications on one cluster. Each has its own queue and ledger."""

    def __init__(self, cluster: Cluster, systems: Sequence[System], directory: Path) -> None:
        self._cluster = cluster
        self._senders: list[Process] = []
        self._workers: list[Process] = []
        self._ledgers: dict[System, Ledger] = {}
        for system in systems:
            home = directory / f"{directory.name}-{system.name}"  # its name makes the tasks' names unique
            home.mkdir()
            self._ledgers[system] = Ledger(home)

    def start(self) -> None:
        """Start a sender and a worker for each node, and wait until every worker runs a long task."""
        for system in self._ledgers:
            name, *arguments = system.worker_command.split()
            for node in self._cluster.nodes:
                self._workers.append(self._start(system, "worker", node, program(name), *arguments))
                self._start_sender(system, node)
        if not (self.wait_for_all("held") and self.wait_for_all("sent") and self._wait_for_short_tasks(10)):
            raise ProcessFailed("the senders and workers did not all begin")

    def send_once(self, first: str) -> None:
        """Let a new process of each application in turn send one task, with this node listed first."""
        for system, ledger in self._ledgers.items():
            ledger.stop_flag.touch()
            self._start_sender(system, first)
            self._wait_for_senders()

    def wait_for_all(self, kind: Kind, since_s: float = 0.0) -> bool:
        """Return whether every sender, or every worker, notes `kind` in time for a task sent since then."""
        return self._wait(
            lambda entries: len(processes_with(kind, entries, since_s)) == len(self._cluster.nodes)
        )

    def finish(self) -> None:
        """Stop sending, and wait for the accepted tasks. The long ones end last."""
        for ledger in self._ledgers.values():
            ledger.stop_flag.touch()
        self._wait_for_senders()
        self._wait_for_short_tasks(0)
        for ledger in self._ledgers.values():
            ledger.release_flag.touch()
        self._wait(lambda entries: tasks_with("held", entries) <= tasks_with("finished", entries))

    def figures(self, fault_s: float) -> Figures:
        return {system.name: summarize(ledger.read(), fault_s) for system, ledger in self._ledgers.items()}

    def close(self) -> None:
        for process in (*self._senders, *self._workers):
            process.kill()

    def _start_sender(self, system: System, first: str) -> None:
        command = (sys.executable, "-m", workload.__name__, system.peer)
        self._senders.append(self._start(system, "sender", first, *command))

    def _start(self, system: System, role: str, first: str, *command: str) -> Process:
        name = f"{role}-{first}"
        home = self._ledgers[system].directory
        env = {"PEERS_ADDRESS": self._cluster.url(first), "PEERS_LEDGER": str(home), "PEERS_PROCESS": name}
        return Process(command, log_path=home / f"{name}.log", env=env, directory=ROOT)

    def _wait_for_senders(self) -> None:
        self._wait(lambda _: not any(sender.is_running for sender in self._senders))
        for sender in self._senders:
            if not sender.is_running and sender.wait() > 0:
                raise ProcessFailed(f"a sender crashed\n{sender.log_tail()}")
            sender.kill()

    def _wait_for_short_tasks(self, backlog_max: int) -> bool:
        return self._wait(
            lambda entries: len(unfinished_tasks(entries) - tasks_with("held", entries)) <= backlog_max
        )

    def _wait(self, condition: Callable[[list[Entry]], bool]) -> bool:
        """Return whether the condition came to hold in every ledger. A timeout is a result, not an error."""
        with suppress(ProcessFailed):
            return wait_until(
                lambda: all(condition(ledger.read()) for ledger in self._ledgers.values()),
                BOUND_S,
                what=str,
                every=0.25,
            )
        return False
