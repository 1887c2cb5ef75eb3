"""Generates the programs. A program is plain data, and is the argument of its task."""

import random
from typing import NamedTuple

BACKGROUND, LOCKS, QUESTIONS, MALFORMED = KINDS = "background", "locks", "questions", "malformed"
FIRST, REPAIRED = "first", "repaired"
"""The releases. Only the first has the faults "broken" and "typo"."""
MAX_RETRIES = 1


class Program(NamedTuple):
    """Describes a task, and when it gets its messages.

    size: the number of the branch's steps, of branches under the lock, or of malformed signals.
    has_prelude: a step comes first, so a replay has loaded the history before it starts a branch.
    join: how branches are run together. nesting: the levels of `gather` around each.
    wait: how the task waits for its message.
    branch_ending: after its steps, a background branch returns, is cancelled in a sleep, or polls a flag.
    permits: how many branches the lock admits. culprit: the number of the branch that fails.
    fault: a step fails once ("flaky") or until the repair ("broken"), or the code after it does ("typo").
    does_function_answer: the failing step is in the branch, and not the reverse.
    sending: the messages are sent at once, when the task waits, or after the deploy.
    """

    seed: int
    kind: str
    size: int = 3
    is_strict: bool = True
    has_prelude: bool = True
    join: str = "gather"
    nesting: int = 0
    wait: str = "signal"
    branch_ending: str = "cancelled"
    permits: int = 1
    culprit: int = 0
    fault: str = "flaky"
    does_function_answer: bool = False
    sending: str = "when waiting"
    step_ms: int = 0


def generate(seed):
    rng, kind = random.Random(seed), KINDS[seed % len(KINDS)]
    size = rng.randint(2, 4)
    return Program(
        seed,
        kind,
        size,
        is_strict=rng.random() < 0.7,
        has_prelude=rng.random() < 0.7 or kind == LOCKS,  # only a task that has begun is parked
        join=rng.choice(("gather", "group")),
        nesting=rng.choice((0, 0, 1, 2)),
        wait=rng.choice(("signal", "receive", *(("sleep", "call") if kind == BACKGROUND else ()))),
        branch_ending=rng.choice(("returns", "cancelled", "polls")),
        permits=rng.choice((1, 1, 2)),
        culprit=rng.randrange(size - 1),
        fault=rng.choice(("flaky", "broken", "typo" if kind == LOCKS else "broken")),
        does_function_answer=rng.random() < 0.3,
        sending=rng.choice(("at once", "when waiting", "when waiting", "after the deploy")),
        step_ms=rng.choice((0, 2, 10)),
    )
