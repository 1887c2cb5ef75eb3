"""Deploys mutants of generated programs over running tasks on TypeScript workers, and judges them."""

import argparse
import json
import random
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path

from lab.processes import ProcessFailed, stop_on_signals
from tests.model.combinations import with_pattern
from tests.model.deploy_judge import judge_case
from tests.model.execution import Case
from tests.model.mutations import RENAMED, mutate
from tests.model.programs import Generator, Program, Statement, find, statements
from tests.model.real import POLL_S, WAVE_PROGRAMS, Deployment, Execution, Report, run_wave
from tests.model.record import Run
from tests.model.rollout import ABANDON, Deploy
from tests.model.search import PLANS, POINTS_KEPT_MAX, STRICT_SHARE, Finding
from tests.model.typescript_workers import TypeScriptWorkers, root, with_nearest_calls
from tests.support.waiting import wait_until
from tq.model.task import PARKED_PREFIX

BATCH_PROGRAMS = 200
"""On one broker. Each program has workers of its own."""
PYTHON_ONLY = {RENAMED, "select", "field", "type"}
"""TypeScript has no `renamed` or `select`, and its values have no classes."""


@cache
def case_of(seed):
    rng = random.Random(f"mutant {seed}")
    program = Program(Generator(seed).program().body)
    if find(combined := with_pattern(program, seed), "restart"):
        program = combined
    while (change := find(mutant := mutate(program, rng), "change")) is not None:
        if PYTHON_ONLY.isdisjoint(change.option.split()):
            break
    body = _with_repeated_calls(with_nearest_calls(mutant.body))
    point = rng.randint(2, 2 + len(list(statements(body))))
    deploy = Deploy(rng.choice(PLANS), point, rng.randint(2, POINTS_KEPT_MAX))
    return Case(Program(body), is_strict=rng.random() < STRICT_SHARE, deploy=deploy)


def _with_repeated_calls(block):
    """A step's function takes no arguments there, so only calls can be told apart under one name."""
    return tuple(
        Statement("call", "plain", key=each.key, name=each.name)
        if each.name == "each"
        else each._replace(blocks=tuple(map(_with_repeated_calls, each.blocks)))
        for each in block
    )


class DeployedWorkers(TypeScriptWorkers):
    """One process, in which `rollout.mjs` plays the operator of each program."""

    processes = 1

    def __init__(self, seeds, *arguments):
        super().__init__(*arguments)
        self._deploys = [(seed, case_of(seed).is_strict, case_of(seed).deploy) for seed in seeds]

    def program(self, seed):
        return case_of(seed).program

    def start(self, name, address, env):
        return super().start(name, address, env | {"MODEL_DEPLOYS": json.dumps(self._deploys)})

    def root(self, seed, program):
        return root.options(queue=f"program-{seed}").s(seed)


class DeployedExecution(Execution):
    def poll(self):
        may_cancel = case_of(self.seed).deploy.plan == ABANDON and not self._is_cancelled
        if may_cancel and self._client.get_task(self._id).state_reason.startswith(PARKED_PREFIX):
            self._cancel()
        return super().poll()

    def read_record(self, warnings, counts):
        record = super().read_record(warnings, counts)
        record.runs = []  # the broker lists no parked attempt
        add_timeline(record, self._events.events(), is_strict=case_of(self.seed).is_strict)
        return record


def add_timeline(record, events, *, is_strict):
    """An event's time is its index. What a parked run came to does not count."""
    timeline, began, choices = record.timeline, defaultdict(dict), defaultdict(dict)
    for at, (_, _, *event) in enumerate(events):
        number = len(timeline.runs) - 1
        match event:
            case "note", "run", version:
                timeline.runs.append(Run(version, "", {}))
            case "note", "warning", "task_parked", reason:
                timeline.runs[-1] = timeline.runs[-1]._replace(park_reason=reason)
            case "note", "warning", name, _:
                timeline.warnings.append((at, name))
            case "note", "side", path, side:
                timeline.runs[-1].sides[path] = side
            case "note", "began", path, side:
                began[number][path] = at, side
            case "note", "wait ended", path:
                timeline.finished.setdefault(path, at)
            case "note", "corrected", path:
                timeline.corrected.append(path)
            case "effect", [path, _, False], _:
                (timeline.repeated if path in timeline.finished else timeline.finished).setdefault(path, at)
            case "choice", path, choice:
                choices[number][path] = choice
    for number, each in enumerate(timeline.runs):
        if not each.park_reason:
            timeline.began = began[number] | timeline.began
        if not (each.park_reason and is_strict):
            record.choices |= choices[number]


def run(directory, programs, first=0):
    """The seeds fix the programs, their mutants and the plans, but not the timing."""
    seeds, violations = range(first, first + programs), []
    with ExitStack() as stack:
        deployment = Deployment(directory, stack, partial(DeployedWorkers, seeds))
        executions = [DeployedExecution(seed, deployment) for seed in seeds]
        wait_until(deployment.repair, what="the worker", every=POLL_S)
        for at in range(0, programs, WAVE_PROGRAMS):
            run_wave(executions[at : at + WAVE_PROGRAMS], lambda: None, random.Random(first))
        with suppress(ProcessFailed):  # the judge reports the programs that are stuck
            wait_until(
                lambda: sum(each.poll() for each in executions) == programs and deployment.is_idle(),
                every=POLL_S,
            )
        warnings, counts = deployment.stop_workers(), deployment.counts
        for execution in executions:
            case, record = case_of(execution.seed), execution.read_record(warnings, counts)
            counts[f"programs {record.status}"] += 1
            counts["programs that ran on both versions"] += len({r.version for r in record.timeline.runs}) > 1
            counts["programs that were parked"] += any(each.park_reason for each in record.timeline.runs)
            if violation := judge_case(case, record):
                violations.append(f"seed {execution.seed}: {Finding(case, violation)}\n")
    return Report(violations, +counts)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.model.typescript_deploys", description=__doc__)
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
