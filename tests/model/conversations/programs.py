"""Generates a task that answers messages, its callers, and what happens to them meanwhile."""

import random
from typing import NamedTuple

IDLE_MS = 40
"""The timeout of the task's waits. Callers pause for about as long, so that they meet its closing."""
ONE_BY_ONE, LANES, SPAWNING = "one by one", "in lanes", "in a branch each"
"""How the task handles its messages. Each lane has a wait of its own."""
GOOD, SELECTING, REBUILT, BUGGY, CONTRARY, EXTENDED = (
    "good",
    "uses select",
    "unchanged but rebuilt",
    "has a bug in its step",
    "rejects instead of replying",
    "has an undeclared step",
)
"""The releases."""
CRASH, DRAIN, FAILOVER, DEPLOY, CANCEL = "crash", "drain", "failover", "deploy", "cancel"
SCRIPTS = (
    "work reply",
    "work reply",
    "reply work",
    "work reject",
    "work sleep reply",
    "flaky reply",
    "work reply reject",
    "work",
)
"""What the task does with a message. `flaky` is work that fails once."""


class Letter(NamedTuple):
    """One message of a caller.

    pause_ms: before it is sent. patience_ms: the first timeout, after which the caller asks again with its
    key.
    is_asked: otherwise it is a plain signal. is_bad: its value has the wrong type.
    """

    token: str
    script: str
    pause_ms: int
    patience_ms: int | None
    is_asked: bool
    is_bad: bool


class Event(NamedTuple):
    """point: the number of the log entry after which it happens. release: what a DEPLOY brings."""

    point: int
    kind: str
    release: str = ""


class Conversation(NamedTuple):
    """round_messages: the task continues as new after this many, in each lane. 0 means never."""

    seed: int
    style: str
    is_blocking: bool
    closes: bool
    parks: bool
    round_messages: int
    first_release: str
    callers: tuple
    events: tuple


def generate(seed):
    rng = random.Random(f"conversation {seed}")
    is_blocking = rng.random() < 0.2
    callers = tuple(
        tuple(_letter(rng, f"{caller}.{number}") for number in range(rng.randint(1, 3)))
        for caller in range(rng.randint(1, 4))
    )
    first_release = SELECTING if rng.random() < 0.1 else GOOD
    points = 8 * sum(map(len, callers))
    events = [_event(rng, rng.randrange(1, points)) for _ in range(rng.randint(0, 3))]
    if first_release == SELECTING:
        events.append(Event(rng.randrange(1, points), DEPLOY, GOOD))
    return Conversation(
        seed,
        ONE_BY_ONE if is_blocking else rng.choice((ONE_BY_ONE, LANES, SPAWNING)),
        is_blocking,
        closes=rng.random() < 0.85,
        parks=rng.random() < 0.7,
        round_messages=rng.choice((0, 0, 1, 2, 3)),
        first_release=first_release,
        callers=callers,
        events=tuple(sorted(events)),
    )


def _letter(rng, token):
    is_asked = rng.random() < 0.85
    return Letter(
        token,
        rng.choice(SCRIPTS),
        pause_ms=rng.choice((0, 0, 3, IDLE_MS + rng.randint(-3, 12))),
        patience_ms=rng.choice((None, None, 2, 20)),
        is_asked=is_asked,
        is_bad=is_asked and rng.random() < 0.1,
    )


def _event(rng, point):
    kind = rng.choices((CRASH, DRAIN, FAILOVER, DEPLOY, CANCEL), (4, 2, 4, 6, 1))[0]
    return Event(
        point, kind, rng.choice((REBUILT, BUGGY, BUGGY, CONTRARY, EXTENDED)) if kind == DEPLOY else ""
    )
