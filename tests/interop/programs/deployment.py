"""Runs a program's commands from its own environment, against a broker of its own."""

import shutil
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from lab.builds import run
from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.environments import Environment

APPLICATIONS = Path(__file__).parent / "applications"
TIMEOUT_S = 300

both_workers = pytest.mark.parametrize("worker", ["celery", "tq-worker"])


@dataclass(frozen=True)
class Deployment:
    environment: Environment
    directory: Path
    variables: dict

    def run(self, program, *arguments):
        return run(
            self.environment.program(program), *arguments, directory=self.directory, env=self.variables
        )

    def start(self, program, *arguments, name=None):
        command = [self.environment.program(program), *arguments]
        log_path = self.directory / f"{name or program}.log"
        return Process(command, log_path=log_path, env=self.variables, directory=self.directory)

    def start_worker(self, worker, module):
        if worker == "celery":
            return self.start("celery", "-A", module, "worker", "-c", "1")
        return self.start("tq-worker", f"{module}:app", "--concurrency", "1")


@contextmanager
def deployed(environment, directory, application, **variables):
    """Copy a file of `applications` to `directory`. It finds the broker in BROKER_URL."""
    shutil.copy(APPLICATIONS / application, directory)
    with start_broker(directory, *TCP_ONLY, grace_s=SHORT_GRACE_S) as broker:
        yield Deployment(
            environment, directory, {"BROKER_URL": f"tq://{broker_address(broker)}", **variables}
        )
