"""Deploys a release with a bug over generated programs on TypeScript workers, and judges them as `bugs` does.

The bug throws between steps, in a step, in a child or on the first line of a new round. It does not hang or
crash, because the programs share a process; tests/conformance/test_exhaustion.py has those two.
"""

import argparse
import json
import random
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, suppress
from functools import cache, partial
from itertools import count
from pathlib import Path

import msgpack

from lab.processes import ProcessFailed, stop_on_signals
from tests.model.bugs import RETRIES_AFTER_ROLLBACK, judge_bug
from tests.model.combinations import ENDINGS, with_pattern
from tests.model.execution import Case
from tests.model.programs import Generator, Program, describe, find, statements
from tests.model.real import POLL_S, WAVE_PROGRAMS, Deployment, Execution, Report, run_wave
from tests.model.rollout import FORWARD, Deploy
from tests.model.typescript_deploys import BATCH_PROGRAMS, add_timeline
from tests.model.typescript_workers import TypeScriptWorkers, root, with_nearest_calls
from tests.support.waiting import DEADLINE_S, wait_until
from tq import InvalidStatus, TaskNotFound

VARIANTS_MAX = 1_000
"""Each seed has this many generator seeds, of which the first whose program completes is taken."""


@cache
def case_of(seed):
    """Return the case, and how many positions the new release passes before its bug."""
    for variant in count(seed * VARIANTS_MAX):
        program = Program(Generator(variant).program().body)
        if find(combined := with_pattern(program, variant), "restart"):
            program = combined
        if not find(program, *ENDINGS):
            break
    rng, body = random.Random(f"bug {seed}"), with_nearest_calls(program.body)
    size = len(list(statements(body)))
    deploy = Deploy(FORWARD, rng.choice([1, rng.randint(1, 1 + size)]))
    return Case(Program(body), is_strict=True, deploy=deploy), rng.randrange(2 * size)


class BuggyWorkers(TypeScriptWorkers):
    processes = 1

    def __init__(self, seeds, *arguments):
        super().__init__(*arguments)
        self._env = {
            "MODEL_DEPLOYS": json.dumps([(seed, True, case_of(seed)[0].deploy) for seed in seeds]),
            "MODEL_BUGS": json.dumps([(seed, case_of(seed)[1]) for seed in seeds]),
        }

    def program(self, seed):
        return case_of(seed)[0].program

    def start(self, name, address, env):
        return super().start(name, address, env | self._env)

    def root(self, seed, program):
        return root.options(queue=f"program-{seed}", max_retries=1).s(seed)


class BuggyExecution(Execution):
    """Also plays the operator, who rolls back once a task has stopped, and then retries whatever stops."""

    def __init__(self, seed, deployment):
        super().__init__(seed, deployment)
        self.case, self.record = case_of(seed)[0], None
        self.has_begun, self.dead_reason = False, ""
        self._is_rolled_back, self._refused_signals = False, []

    def _cancel(self):
        """A cancel would compensate the task."""

    def _signal(self, name, value):
        try:
            self._client.signal(self._id, name, msgpack.packb(value))
            self._accepted += 1
        except InvalidStatus:
            self._refused_signals.append((name, value))

    def poll(self):
        if self._has_ended:
            return True
        task = self._client.get_task(self._id)
        self._has_ended = task.succeeded
        if task.status == "dead_letter":
            self._retry_dead_letter(task)
        elif not task.has_ended and (parked := [each for each in self._durable_tasks() if each.is_parked]):
            self._roll_back()
            for each in parked:
                with suppress(InvalidStatus):  # it was parked for other code, and has resumed by itself
                    self._client.retry_task(each.task_id, max_retries=RETRIES_AFTER_ROLLBACK)
                    self._deployment.counts["retries of parked tasks"] += 1
        return self._has_ended

    def _durable_tasks(self):
        task_types = self._events.read().task_types
        for task_id in {run.task_id for run, name in task_types.items() if name in ("root", "saga")}:
            with suppress(TaskNotFound):  # a task that continues as new drops its children
                yield self._client.get_task(task_id)

    def _retry_dead_letter(self, task):
        """The judge allows this only before the task's first step."""
        has_restarted = "done" in self._events.read().record.choices.values()
        if has_restarted or any(step.is_awaited for step in self._client.list_steps(self._id)):
            self.has_begun, self.dead_reason, self._has_ended = True, task.state_reason, True
            return
        self._roll_back()
        self._client.retry_task(self._id, max_retries=RETRIES_AFTER_ROLLBACK)
        refused, self._refused_signals = self._refused_signals, []
        for name, value in refused:
            self._signal(name, value)

    def _roll_back(self):
        if not self._is_rolled_back:
            self._is_rolled_back = True
            task_id = self._client.submit_task("roll back", json.dumps({"seed": self.seed}).encode())
            self._client.wait_for_result(task_id, timeout=DEADLINE_S)

    def read_record(self, warnings, counts):
        self.record, events = super().read_record(warnings, counts), self._events.events()
        self.record.runs = []  # the broker lists no parked attempt
        add_timeline(self.record, events, is_strict=True)
        counts.update({f"bugs {event[4]}" for event in events if event[2:4] == ["note", "bug"]})
        return self.record


def run(directory, programs, first=0):
    """The seeds fix the programs and the numbers of their bugs, but not the timing."""
    seeds, violations = range(first, first + programs), []
    with ExitStack() as stack:
        deployment = Deployment(directory, stack, partial(BuggyWorkers, seeds))
        executions = [BuggyExecution(seed, deployment) for seed in seeds]
        wait_until(deployment.repair, what="the worker", every=POLL_S)
        for at in range(0, programs, WAVE_PROGRAMS):
            run_wave(executions[at : at + WAVE_PROGRAMS], lambda: None, random.Random(first))
        with suppress(ProcessFailed):  # the judge reports the programs that are stuck
            wait_until(lambda: sum(each.poll() for each in executions) == programs, every=POLL_S)
        warnings, counts = deployment.stop_workers(), deployment.counts
        for execution in executions:
            counts[f"programs {execution.read_record(warnings, counts).status}"] += 1
            if violation := judge_bug(execution, Counter()):
                program = describe(execution.program.body, "  ")
                violations.append(f"seed {execution.seed}: {violation.rule}: {violation.text}\n{program}\n")
    return Report(violations, +counts)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model.typescript_bugs", description=__doc__)
    parser.add_argument("--programs", type=int, default=500)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first program")
    options = parser.parse_args()
    end, has_failed = options.first + options.programs, False
    for first in range(options.first, end, BATCH_PROGRAMS):
        with stop_on_signals(), tempfile.TemporaryDirectory(prefix="tq-model-") as directory:
            violations, counts = run(Path(directory), min(BATCH_PROGRAMS, end - first), first)
        print(*violations, f"from seed {first}: {len(violations)} violations, {dict(counts)}", sep="\n")
        has_failed |= bool(violations)
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
