"""When the soak deploys, fails over and sends bursts. Every quarter of a run has the same events.

Two brokers live for the whole run, so that their growth shows, and each leads for a part of every round. Only
the third is killed, after the leadership has been transferred to it.
"""

import math
from enum import Enum
from typing import NamedTuple

ROUND_S_MAX = 300.0


class Action(Enum):
    LEAD_FIRST = "transfer the leadership to the first broker"
    LEAD_SECOND = "transfer the leadership to the second broker"
    FAIL_OVER = "transfer the leadership to the third broker, kill it and start it again"
    DEPLOY = "replace a worker, which drains"
    CRASH = "kill a worker and start it again"
    BURST = "send a burst"


ROUND = (
    (0.02, Action.LEAD_FIRST),
    (0.12, Action.BURST),
    (0.28, Action.DEPLOY),
    (0.40, Action.LEAD_SECOND),
    (0.50, Action.BURST),
    (0.66, Action.CRASH),
    (0.80, Action.FAIL_OVER),
)
"""Each action, and the share of its round that has passed by then."""


class Event(NamedTuple):
    at_s: float
    action: Action


def round_s_of(run_s: float) -> float:
    return run_s / (4 * math.ceil(run_s / 4 / ROUND_S_MAX))


def events_of(run_s: float) -> list[Event]:
    round_s = round_s_of(run_s)
    return [
        Event((number + share) * round_s, action)
        for number in range(round(run_s / round_s))
        for share, action in ROUND
    ]
