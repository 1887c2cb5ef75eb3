"""Runs generated programs with branches on a real broker and worker, through a kill and a deploy."""

import argparse
import os
import random
import sys
import tempfile
from contextlib import ExitStack, suppress
from functools import partial
from itertools import cycle
from pathlib import Path

from lab.processes import Process, ProcessFailed, start_worker, stop_on_signals
from tests.conformance import node
from tests.model.branches.driver import BUSY, ENDED, PARKED, WAITING, Driver
from tests.model.branches.judge import Outcome, finding
from tests.model.branches.notes import NoteFile
from tests.model.branches.programs import BACKGROUND, FIRST, LOCKS, MALFORMED, MAX_RETRIES, REPAIRED, generate
from tests.model.branches.task import RETRY_S
from tests.model.real import BROKER_KILL, DRAIN, KILL, POLL_S, SLOTS, Deployment
from tests.support.paths import ROOT
from tests.support.release import extract_release, releases_since
from tests.support.waiting import wait_until
from tq import App, InvalidStatus, Retry
from tq.model import ids
from tq.model.task import PARKED_PREFIX

WAVE_PROGRAMS = 50
FAULTS = (None, KILL, DRAIN, BROKER_KILL)


class Workers:
    """Starts the workers of one language. first_sdk: the folder of the tq that the first release uses."""

    processes = 1

    def __init__(self, is_typescript, first_sdk, directory, client, stack):
        self.release = FIRST
        self._is_typescript = is_typescript
        self._first_sdk = first_sdk
        self._directory = directory

    def start(self, name, address, env):
        sdk = self._first_sdk if self.release == FIRST else None
        env = env | {"MODEL_RELEASE": self.release, "MODEL_SDK": str(sdk or node.PACKAGE)}
        if self._is_typescript:
            command = [node.node(), str(Path(__file__).with_name("task.mjs"))]
            return Process(command, log_path=self._directory / f"{name}.log", env=env)
        env["PYTHONPATH"] = f"{sdk or ROOT}{os.pathsep}{ROOT}"
        options = f"--concurrency={SLOTS}", f"--release={self.release}"
        app = "tests.model.branches.real_tasks:app"
        return start_worker(self._directory, address, app, *options, name=name, env=env)


def released_sdk(directory, version, is_typescript):
    if not is_typescript:
        return extract_release(directory, version).path
    package = extract_release(directory, version, ["packaging/typescript"]).path / "packaging" / "typescript"
    (package / "node_modules").symlink_to(node.PACKAGE / "node_modules")
    node.run(["npm", "exec", "--no", "--", "tsc", "--noCheck"], package)
    return package


def for_upgrade(program):
    """Make a program lenient if 0.6.0 can leave it with steps that no release replays in order."""
    has_stray_steps = program.kind == BACKGROUND or (program.kind == LOCKS and program.fault == "typo")
    return program._replace(is_strict=program.is_strict and not has_stray_steps)


def _signature(program):
    # A Node task has no other way to declare that a deploy may skip unreadable signals.
    name = "strict" if program.is_strict and program.kind != MALFORMED else "lenient"

    @App().external(name=name, max_retries=MAX_RETRIES, retry=Retry("fixed", base=RETRY_S))
    def root(program): ...

    return root.s(program._asdict())


class Execution:
    def __init__(self, program, deployment):
        self.notes = NoteFile(deployment.directory, program.seed).notes
        self._program = program
        self._client = deployment.client
        self._id = self._client.submit_workflow(_signature(program).to_node())
        self._driver = Driver(program, ids.from_text(self._id), self._client.call, self._retry)

    def advance(self, phase):
        """phase: a method of `Driver`. Return whether it is over."""
        task = self._client.get_task(self._id)
        state = WAITING if task.status in ("blocked", "scheduled") else BUSY
        if task.has_ended:
            state = ENDED
        elif task.state_reason.startswith(PARKED_PREFIX):
            state = PARKED
        elif self._program.kind == MALFORMED and task.status == "scheduled":
            with suppress(InvalidStatus):  # the pause before a signal is decoded again may just have ended
                self._client.run_now(self._id)
        return phase(self._driver, state, self.notes())

    def _retry(self):
        with suppress(InvalidStatus):  # the deploy has resumed it
            self._client.retry_task(self._id)

    def finding(self, interruptions, is_upgraded):
        task = self._client.get_task(self._id)
        facts = task.succeeded, task.state_reason, self._driver.was_parked, interruptions, is_upgraded
        return finding(self._program, Outcome(self.notes(), *facts))


def run_wave(directory, programs, *, is_typescript=False, fault=None, first_sdk=None):
    """Return the findings, and each program's notes."""
    rng = random.Random(programs[0].seed)
    with ExitStack() as stack:
        deployment = Deployment(directory, stack, partial(Workers, is_typescript, first_sdk))
        wait_until(deployment.repair, what="the worker", every=POLL_S)
        executions = [Execution(program, deployment) for program in programs]

        def drive(phase, left_max=0):
            left = list(executions)

            def is_over():
                left[:] = [each for each in left if not each.advance(phase)]
                return deployment.repair() and len(left) <= left_max

            with suppress(ProcessFailed):  # the judge reports the tasks that are stuck
                wait_until(is_over, every=POLL_S)

        if fault:
            drive(Driver.before_deploy, len(executions) * rng.uniform(0.6, 1))
            deployment.inject(fault, rng)
        drive(Driver.before_deploy)
        deployment.workers.release = REPAIRED
        deployment.inject(DRAIN, rng)
        deployment.stop_workers()  # the first release must not get a task that is retried
        drive(Driver.after_deploy)
        findings = [each.finding(int(bool(fault)), bool(first_sdk)) for each in executions]
        return list(filter(None, findings)), [each.notes() for each in executions]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model.branches.real", description=__doc__)
    parser.add_argument("--programs", type=int, default=500)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first program")
    parser.add_argument("--typescript", action="store_true", help="run them on the TypeScript worker")
    parser.add_argument("--begun-by", choices=releases_since("0.6.0"), help="the tq of the first release")
    options = parser.parse_args()
    programs = [generate(options.first + each) for each in range(options.programs)]
    violations, sdk = 0, None
    with stop_on_signals(), tempfile.TemporaryDirectory(prefix="tq-model-") as scratch:
        if options.begun_by:
            sdk = released_sdk(Path(scratch), options.begun_by, options.typescript)
            programs = list(map(for_upgrade, programs))
        for at, fault in zip(range(0, len(programs), WAVE_PROGRAMS), cycle(FAULTS)):
            wave = programs[at : at + WAVE_PROGRAMS]
            with tempfile.TemporaryDirectory(dir=scratch) as directory:
                findings, _ = run_wave(
                    Path(directory), wave, is_typescript=options.typescript, fault=fault, first_sdk=sdk
                )
            violations += len(findings)
            print(*findings, f"from seed {wave[0].seed}: {len(findings)} violations", sep="\n", flush=True)
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
