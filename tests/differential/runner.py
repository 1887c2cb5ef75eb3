"""Runs programs on the real broker, workers and clients of one version."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from lab.processes import TCP_ONLY, Process, ProcessFailed, broker_address, has_ended
from tests.differential.commands import WORKER_KILLED
from tests.differential.deployments import DIRECTORY_VARIABLE, Deployment, divide
from tests.differential.journal import Journal
from tests.differential.observations import Observation, observe
from tests.differential.programs import Program, dumps
from tests.differential.versions import python_of
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.waiting import DEADLINE_S, wait_until

OPEN_FILES_MAX = 1024
"""The usual soft limit of a service."""
CLIENT_S_MAX = 5 * DEADLINE_S
POLL_S = 0.05


def run_programs(
    version: str, programs: list[Program], directory: Path, sources: Path
) -> dict[Program, Observation]:
    """`directory` must be new. It keeps the logs and the journals, and `sources` keeps the releases."""
    python = python_of(version, sources)
    deployments = divide(programs)
    command = (*python, "-m", "tq.broker")
    with start_broker(directory, *TCP_ONLY, command=command, grace_s=SHORT_GRACE_S) as broker:
        address = broker_address(broker)
        runs = [_DeploymentRun(each, python, address, directory / each.name) for each in deployments]
        with ThreadPoolExecutor(len(runs)) as threads:
            parts = list(threads.map(_DeploymentRun.run, runs))
    observations = {program: observation for part in parts for program, observation in part.items()}
    return {program: observations[program] for program in programs}


class _DeploymentRun:
    def __init__(
        self, deployment: Deployment, python: tuple[str, ...], address: str, directory: Path
    ) -> None:
        self._deployment = deployment
        self._python = python
        self._directory = directory
        self._variables = {DIRECTORY_VARIABLE: str(directory), "TQ_BROKER_ADDR": address}
        self._journals = {program: Journal(directory, program) for program in deployment.programs}

    def run(self) -> dict[Program, Observation]:
        for journal in self._journals.values():
            journal.create()
        (self._directory / "programs.json").write_text(dumps(self._deployment.programs))
        with ExitStack() as processes:
            worker = processes.enter_context(self._start_worker())
            client = processes.enter_context(self._start("client", "-m", "tests.differential.client"))
            if self._deployment.is_killed:
                self._kill_during_commands(worker)
                worker = processes.enter_context(self._start_worker())
            if client.wait(CLIENT_S_MAX):
                raise ProcessFailed(f"{client.log_tail()}\n{worker.log_path}:\n{worker.log_tail()}")
            for program, journal in self._journals.items():
                wait_until(partial(_have_stalls_ended, journal), what=f"the calls of {program}", every=POLL_S)
        output = worker.log_path.read_text(errors="replace")
        return {program: observe(program, journal, output) for program, journal in self._journals.items()}

    def _start(self, name: str, *arguments: str) -> Process:
        limited = ("sh", "-c", f'ulimit -Sn {OPEN_FILES_MAX} && exec "$@"', name)
        return Process(
            (*limited, *self._python, *arguments),
            log_path=self._directory / f"{name}.log",
            env=self._variables,
            directory=self._directory,
        )

    def _start_worker(self) -> Process:
        return self._start(
            *("worker", "-m", "tq.worker.main", "tests.differential.application:app"),
            *("--queues", self._deployment.name, "--worker-id", self._deployment.name),
            *("--concurrency", self._deployment.concurrency, "--heartbeat-interval", str(DEADLINE_S)),
        )

    def _kill_during_commands(self, worker: Process) -> None:
        """Kill the worker while every program waits for its command, and let the commands end after it."""
        journals = self._journals.values()
        try:
            wait_until(
                lambda: all(each.read("waiting") for each in journals), what=worker.log_tail, every=POLL_S
            )
            pids = [journal.read("waiting")[0] for journal in journals]
            worker.kill()
            wait_until(lambda: all(has_ended(each["task"]) for each in pids), what="the tasks", every=POLL_S)
        finally:
            for journal in journals:
                (journal.directory / WORKER_KILLED).touch()
        wait_until(
            lambda: all(has_ended(each["command"]) for each in pids), what="the commands", every=POLL_S
        )


def _have_stalls_ended(journal: Journal) -> bool:
    """A call that timed out may outlive its task."""
    stalled = Counter(journal.read("stall began")) - Counter(journal.read("stall ended"))
    return all(map(has_ended, stalled))
