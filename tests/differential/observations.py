"""What a program did on one version, without anything that the scheduler decides."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from tests.differential.commands import COMMAND_FINISHED, marker
from tests.differential.journal import Journal
from tests.differential.programs import RETRIED, Program


class Observation(NamedTuple):
    """Each field is an aspect that is compared separately.

    calls: how often each item was worked on.
    effects: how often each item's work, or its fallback, was completed.
    states, results, attempts: one for each task. Attempts are counted by how they ended.
    is_stopped: no call ran on to its end after its timeout.
    commands: what the task saw of its commands, and what became of their output.
    """

    calls: list[int]
    effects: dict[str, int]
    states: list[str]
    results: list[str]
    attempts: list[dict[str, int]]
    is_stopped: bool
    commands: list[str]


def observe(program: Program, journal: Journal, worker_output: str) -> Observation:
    tasks = journal.read("task")
    calls, effects = journal.read("call"), journal.read("effect")
    if _is_split_after_retry(program):
        calls, effects = list(set(calls)), list(set(effects))
    # Growing slots turn some errors into releases, and a killed worker is noticed in one of several ways.
    are_attempts_exact = program.concurrency == "fixed" and not program.loses_worker
    return Observation(
        calls=[calls.count(item) for item in range(program.items)],
        effects=dict(sorted(Counter(map(str, effects)).items())),
        states=[task["state"] for task in tasks],
        results=[task["result"] for task in tasks],
        attempts=[task["attempts"] for task in tasks if are_attempts_exact],
        is_stopped=not journal.read("not stopped"),
        commands=sorted(_command_facts(program, journal, worker_output)),
    )


def _is_split_after_retry(program: Program) -> bool:
    """Retried items arrive in any order, which decides how often each shares a part with a faulty one."""
    fails_again = len(program.failures) > 1 and program.failures[0] in RETRIED
    return program.shape == "batch that raises" and program.retries > 0 and fails_again


def _command_facts(program: Program, journal: Journal, worker_output: str) -> set[str]:
    """A set, so that it does not depend on the number of calls."""
    launches = journal.read("commands")
    facts = {fact for launch in launches for fact in launch["facts"]}
    started = sum(launch["started"] for launch in launches)
    if program.loses_worker:
        # The first command's call never ended, so it is not among those that were started.
        finished = len((journal.directory / COMMAND_FINISHED).read_text())
        facts.add("finished without its worker" if finished > started else "died with its worker")
    elif started and {"crash", "timeout"}.isdisjoint(program.failures):  # those kill what forwards output
        facts.add(f"{worker_output.count(marker(program)) / started:g} lines each in the worker's output")
    return facts
