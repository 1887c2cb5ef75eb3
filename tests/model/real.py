"""Runs generated programs on a real broker and workers, with kills, drains and cancels, and judges them."""

import argparse
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import NamedTuple

import msgpack

from lab.ports import ReservedPort
from lab.processes import TCP_ONLY, ProcessFailed, broker_address, start_worker, stop_on_signals
from tests.model.judge import judge
from tests.model.programs import Generator, describe, signals_needed
from tests.model.real_tasks import ROOTS
from tests.model.real_world import KILL_REQUEST, EventFile, kill_marker, was_killed, was_lost
from tests.model.typescript_workers import TypeScriptWorkers
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Cause, Client, InvalidStatus, TaskNotFound
from tq.messages.workflows import COMPENSATION, WAITING
from tq.model.task import Attempt

SLOTS = 16
WAVE_PROGRAMS = 20
"""A wave has one fault, and at most two waves overlap. So no task reaches the limit of three crashes."""
SEND_INTERVAL_S = 0.01
SIGNAL_DELAYS_S = (0, 0, 0.005, 0.02, 0.1)
CANCEL_SHARE, CANCEL_DELAY_S_MAX = 0.15, 0.2
STALLS_MAX = 4
"""The first run and the first after a deploy may save steps, and the last be cancelled before it warns."""
POLL_S = 0.05
SUSPENDED = Attempt(0, "", 0, 0, cause=Cause.SNOOZED)
"""Stands for a run that ended in a wait, which the broker does not list as an attempt."""
EFFECT_KILL, KILL, DRAIN, BROKER_KILL = "kills after an effect", "kills at any time", "drains", "broker kills"
FAULTS = (EFFECT_KILL, KILL, DRAIN, EFFECT_KILL, KILL, BROKER_KILL)


class Report(NamedTuple):
    violations: list
    counts: Counter


class PythonWorkers:
    """What differs between the languages of workers. See also `TypeScriptWorkers`."""

    processes = 2

    def __init__(self, directory, client, stack):
        self._directory = directory

    def program(self, seed):
        return Generator(seed).program()

    def start(self, name, address, env):
        arguments = ("tests.model.real_tasks:app", f"--concurrency={SLOTS}")
        return start_worker(self._directory, address, *arguments, name=name, python_path=ROOT, env=env)

    def root(self, seed, program):
        return ROOTS[program.is_blocking].s(seed)


class Deployment:
    """A broker and its workers."""

    def __init__(self, directory, stack, language):
        self.directory, self.counts = directory, Counter()
        self._stack, self._port = stack, stack.enter_context(ReservedPort()).number
        self._names, self._serving, self._started = (f"worker-{n}" for n in count(1)), {}, []
        self._start_broker()
        stack.callback(lambda: self._broker.kill())  # noqa: PLW0108  a fault replaces it
        self.client = stack.enter_context(Client(self._address, timeout=DEADLINE_S))
        self.workers = language(directory, self.client, stack)

    def repair(self):
        """Replace the workers that are killed or draining. Return whether all are ready."""
        for name, worker in list(self._serving.items()):
            if not worker.is_running:
                if worker.wait() != -signal.SIGKILL:
                    raise ProcessFailed(f"{name} has exited\n{worker.log_tail()}")
                del self._serving[name]
        while len(self._serving) < self.workers.processes:
            self._start_worker()
        return all(any(e.get("event") == "ready" for e in each.events()) for each in self._serving.values())

    def inject(self, fault, rng):
        name = rng.choice(sorted(self._serving))
        if fault == EFFECT_KILL:
            (self.directory / KILL_REQUEST).touch()
        elif fault == KILL:
            kill_marker(self.directory, name).touch()
            self._serving[name].kill()
        elif fault == DRAIN:
            self._serving.pop(name).terminate()
        else:
            self._broker.kill()
            self._start_broker()
        self.counts[fault] += 1

    def is_idle(self):
        queues = self.client.stats().queues
        return not any(q.pending + q.in_progress + q.scheduled + q.blocked + q.retrying for q in queues)

    def stop_workers(self):
        """Return the warnings that they have logged, by task."""
        with suppress(FileNotFoundError):
            (self.directory / KILL_REQUEST).unlink()
            self.counts[EFFECT_KILL] -= 1
        warnings = defaultdict(list)
        for worker in self._started:
            worker.stop()
            for event in worker.events():
                if event.get("level") == "warning":
                    warnings[event.get("task_id")].append(event.get("message", ""))
        return warnings

    def _start_broker(self):
        self._broker = start_broker(self.directory, *TCP_ONLY, port=self._port, grace_s=SHORT_GRACE_S)
        self._address = broker_address(self._broker)

    def _start_worker(self):
        name = next(self._names)
        env = {"MODEL_DIRECTORY": str(self.directory), "MODEL_WORKER": name, "TQ_BROKER_ADDR": self._address}
        worker = self.workers.start(name, self._address, env)
        self._stack.callback(worker.kill)
        self._serving[name] = worker
        self._started.append(worker)


class Execution:
    """One program. The broker is never killed during its requests, so their outcomes are known."""

    def __init__(self, seed, deployment):
        self.seed, self.program = seed, deployment.workers.program(seed)
        self._deployment, self._client = deployment, deployment.client
        self._events, self._signals = EventFile(deployment.directory, seed), signals_needed(self.program.body)
        self._id, self._accepted = None, 0
        self._is_cancelled = self._has_stalled = self._has_ended = False

    def plan(self, at_s):
        """Yield its actions with their times."""
        rng = random.Random(f"plan {self.seed}")
        rng.shuffle(self._signals)
        yield at_s, self._send
        if rng.random() < CANCEL_SHARE:
            yield at_s + rng.uniform(0, CANCEL_DELAY_S_MAX), self._cancel
        for value, name in enumerate(self._signals):
            at_s += rng.choice(SIGNAL_DELAYS_S)
            yield at_s, partial(self._signal, name, value)

    def poll(self):
        """Cancel it if it stalls. Return whether it has ended, with its compensations."""
        if self._has_ended:
            return True
        task = self._client.get_task(self._id)
        if task.has_ended:
            steps = () if task.succeeded else self._client.list_steps(self._id)
            self._has_ended = not any(step.kind == COMPENSATION and step.state == WAITING for step in steps)
        elif self._events.read().stalls >= STALLS_MAX:
            self._has_stalled = True
            self._cancel()
        return self._has_ended

    def _send(self):
        self._id = self._client.submit_workflow(
            self._deployment.workers.root(self.seed, self.program).to_node()
        )

    def _signal(self, name, value):
        with suppress(InvalidStatus):
            self._client.signal(self._id, name, msgpack.packb(value))
            self._accepted += 1

    def _cancel(self):
        with suppress(InvalidStatus):
            self._client.cancel_task(self._id, force=True)
            self._is_cancelled = True

    def read_record(self, warnings, counts):
        """Call once the workers have stopped."""
        observed = self._events.read()
        tasks = {}
        for task_id in {self._id, *(each.task_id for each in observed.task_types)}:
            with suppress(TaskNotFound):  # a task that continues as new drops its children
                tasks[task_id] = self._client.get_task(task_id)
        runs, directory, is_unnoticed = [], self._deployment.directory, False
        for run, task_type in observed.task_types.items():
            attempts = (
                {each.token: each for each in tasks[run.task_id].attempts} if run.task_id in tasks else {}
            )
            attempt = attempts.get(run.token, SUSPENDED)
            is_killed, is_cancelled = was_killed(directory, attempt), attempt.cause == Cause.CANCELLED
            # A cancelled child without steps has not finished, however far it got.
            was_interrupted = was_lost(directory, attempt) or (is_cancelled and task_type == "work")
            if run in observed.unsaved:
                self._events.close_run(
                    self._client, run, has_raised=run in observed.raised, was_interrupted=was_interrupted
                )
            if run.task_id == self._id and not (was_interrupted or is_cancelled):
                runs.append((observed.raised.get(run, []), Cause(attempt.cause).name))
            is_unnoticed |= run.task_id == self._id and is_killed and is_cancelled
            counts["runs"] += 1
            counts["runs interrupted by a kill"] += is_killed
            counts["of these, after an effect"] += is_killed and run in observed.acted
            counts["runs ended by a drain"] += attempt.cause == Cause.RELEASED and not is_killed
        observed, root = self._events.read(), tasks[self._id]
        record = observed.record
        record.signals, record.accepted, record.runs = self._signals, self._accepted, runs
        record.is_cancelled, record.has_stalled = self._is_cancelled, self._has_stalled
        record.was_cancelled_on_dead_worker = is_unnoticed
        record.undone = [path for paths in observed.undone.values() for path in paths]
        record.warnings = [text for task_id in tasks for text in warnings[task_id]]
        record.status, record.reason = root.status, root.state_reason
        if root.succeeded:
            record.result, record.stream = msgpack.unpackb(root.result), self._read_stream()
        return record

    def _read_stream(self):
        values = []
        for item in self._client.streams.read(self._id, timeout=DEADLINE_S):
            values = [*values, msgpack.unpackb(item)] if isinstance(item, bytes) else []
        return values


def run(directory, programs, first=0, language=PythonWorkers):
    """The seeds fix the programs, their signals and cancels, and the faults, but not the timing."""
    rng = random.Random(first)
    with ExitStack() as stack:
        deployment = Deployment(directory, stack, language)
        executions = [Execution(seed, deployment) for seed in range(first, first + programs)]

        def wait_for(ending, started, condition=lambda: True):
            """Return False after the deadline. The judge then reports the programs that are stuck."""
            deadline = time.monotonic() + DEADLINE_S
            while time.monotonic() < deadline:
                has_ended = [each.poll() for each in executions[:started]]
                if deployment.repair() and all(has_ended[:ending]) and condition():
                    return True
                time.sleep(POLL_S)
            return False

        wait_until(deployment.repair, what="the workers", every=POLL_S)
        for at, fault in zip(range(0, programs, WAVE_PROGRAMS), cycle(FAULTS)):
            run_wave(executions[at : at + WAVE_PROGRAMS], partial(deployment.inject, fault, rng), rng)
            if not wait_for(at, at + WAVE_PROGRAMS):
                del executions[at + WAVE_PROGRAMS :]
                break
        else:
            wait_for(programs, programs, deployment.is_idle)
        return _judge_all(executions, deployment)


def run_wave(executions, inject, rng):
    actions = [action for n, each in enumerate(executions) for action in each.plan(n * SEND_INTERVAL_S)]
    actions.append((rng.uniform(0.3, 0.8) * len(executions) * SEND_INTERVAL_S, inject))
    now_s = 0
    for at_s, action in sorted(actions, key=lambda each: each[0]):
        time.sleep(at_s - now_s)
        now_s = at_s
        action()


def _judge_all(executions, deployment):
    warnings, counts, violations = deployment.stop_workers(), deployment.counts, []
    for execution in executions:
        record, program = execution.read_record(warnings, counts), execution.program
        counts[f"programs {record.status}"] += 1
        if violation := judge(program, record):
            violations.append(
                f"seed {execution.seed}: {violation.rule}: {violation.text}\n"
                f"{'blocking' if program.is_blocking else 'async'} program:\n{describe(program.body, '  ')}\n"
            )
    return Report(violations, counts)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model.real", description=__doc__)
    parser.add_argument("--programs", type=int, default=500)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first program")
    parser.add_argument("--typescript", action="store_true", help="run them on the TypeScript worker")
    options = parser.parse_args()
    language = TypeScriptWorkers if options.typescript else PythonWorkers
    started, directory = time.monotonic(), Path(tempfile.mkdtemp(prefix="tq-model-"))
    with stop_on_signals():
        violations, counts = run(directory, options.programs, options.first, language)
    print(*violations, *(f"{name}: {times:,}" for name, times in counts.items()), sep="\n")
    print(f"{len(violations)} violations, {time.monotonic() - started:.0f} s")
    if violations:
        print(f"the events, the logs and the broker's data are in {directory}")
    else:
        shutil.rmtree(directory)
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
