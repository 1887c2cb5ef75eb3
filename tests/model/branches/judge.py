"""Checks a task's notes. No check depends on the order in which its branches happened to run."""

from collections import Counter
from typing import NamedTuple

from tests.model.branches.driver import VALID_VALUE
from tests.model.branches.notes import Notes
from tests.model.branches.programs import BACKGROUND, LOCKS, MALFORMED, MAX_RETRIES, QUESTIONS


class Outcome(NamedTuple):
    """Describes how a task has fared.

    was_parked: under the first release. interruptions: each may repeat the steps that were in progress.
    is_upgraded: an earlier release of tq began it. Its result may be wrong, but must not change.
    """

    notes: Notes
    has_completed: bool
    reason: str
    was_parked: bool
    interruptions: int
    is_upgraded: bool = False


def finding(program, outcome):
    """Describe the first violation, or return None."""
    text = next(_violations(program, outcome), None)
    return text and f"seed {program.seed}: {program.kind}: {text}\n  {program}\n"


def _violations(program, outcome):
    notes = outcome.notes
    if not outcome.is_upgraded:
        yield from _wrong_results(program, outcome)
    if not outcome.has_completed:
        yield f"the task has not completed after the repair: {outcome.reason}"
    for subject in ("saw", "result"):
        if any(each != notes[subject][0] for each in notes[subject]):
            yield f"the runs disagree: {subject} {notes[subject]}"
    for name, times in Counter(notes["did"]).items():
        if times > 1 + outcome.interruptions:
            yield f"the step {name!r} ran {times} times"
    if program.kind == MALFORMED and notes["result"][:1] != [VALID_VALUE]:
        yield f"the task got {notes['result']} instead of the valid signal"


def _wrong_results(program, outcome):
    notes = outcome.notes
    if program.kind == BACKGROUND and notes["saw"]:
        copied = len(set(notes.before("saw")["copied"]))
        if notes["saw"][0] != copied:
            yield f"the function saw {notes['saw'][0]} files after the branch had copied {copied}"
    if program.kind == LOCKS and program.permits == 1:
        yield from (f"the seats are {each}" for each in notes["result"] if each != [*range(program.size)])
    if (tries := notes["failed"].count("charge")) > 1 + MAX_RETRIES + outcome.interruptions:
        yield f"the failing step ran {tries} times"
    if outcome.was_parked and not (program.kind in (LOCKS, QUESTIONS) and program.fault != "flaky"):
        yield "a task without a bug was parked"
