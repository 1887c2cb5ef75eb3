"""Keeps the runs of simulated workers warm. Every invariant of workflows must hold all the same."""

from functools import partial

from tq.messages import AwaitStep, HoldWait
from tq.messages.workflows import WAITING

WARM_SHARE = 0.7
DURATIONS_MS = (50, 300, 1_000)
"""Shorter than a sleep, longer than a sleep, and long enough for the request to be resent."""
GIVING_WAY_SHARE, GIVING_WAY_SECONDS_MAX = 0.3, 0.3


def held(handler, clients):
    """Pass on a handler's requests, and hold each wait with which it would end its run."""
    reply = None
    while True:
        try:
            request = handler.send(reply)
        except StopIteration as end:
            return end.value
        reply = yield request
        if isinstance(request, AwaitStep) and reply.state == WAITING and request.signals != ("old name",):
            reply = (yield from _hold(request, clients)) or reply


def _hold(wait, clients):
    rng = clients.holds
    hold = HoldWait(wait.step, wait.kind, rng.choice(DURATIONS_MS))
    if rng.random() < GIVING_WAY_SHARE:  # this may well arrive after the run has gone on
        give_way = partial(clients.send, hold._replace(wait_ms=0), lambda _: None)
        clients.world.after(rng.uniform(0, GIVING_WAY_SECONDS_MAX), give_way)
    outcome = yield hold
    if outcome.state == WAITING:
        clients.counts["holds without an outcome"] += 1
        return None
    clients.counts["warm outcomes"] += 1
    return (yield wait) if wait.position else outcome
