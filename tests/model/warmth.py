"""Keeps the model's runs warm, with the real holds of the broker and the real warm runs of the worker."""

import random
from collections import Counter
from functools import partial
from math import inf
from types import SimpleNamespace

from tq.app.reporter import NullReporter
from tq.broker.engine.workflows.holds import Holds
from tq.messages import Step
from tq.messages.workflows import WAITING
from tq.worker.slots.warm_runs import WarmRun, WarmRuns

DURATIONS_MS = (2, 5, 15, 60, 2_000)
"""From shorter than most waits of the programs to longer than all."""
LATENCY_S = 0.001


def duration_ms(seed):
    return random.Random(f"warm {seed}").choice(DURATIONS_MS)


class WarmWorker:
    """A worker that always has a spare slot. seen: counts how the holds have ended."""

    def __init__(self, loop, broker, warm_ms):
        self.seen = Counter()
        self.holds = Holds(loop, broker.state, broker, loop.now_ms)
        self._loop = loop
        self._warm_ms = warm_ms
        self._session = SimpleNamespace(
            identity=SimpleNamespace(heartbeat_ms=0),
            connection=SimpleNamespace(grace_ms=0),
            heartbeats=NullReporter(),
            send=partial(loop.call_later, LATENCY_S, self._send),
        )

    def adopt(self, attempt):
        scheduler = SimpleNamespace(has_spare_slot=lambda *_: not attempt.is_draining)
        runs = WarmRuns(self._loop, self._loop, scheduler, self._session)
        attempt.warmth = WarmRun(runs, attempt, "async", self._warm_ms)

    def on_applied(self, outcome):
        self.holds.on_effects(outcome)
        self.holds.sweep()

    def hold(self, request, form="async"):
        """Return a future for the reply."""
        future = self._loop.create_future()

        def on_reply(reply):
            has_outcome = isinstance(reply, Step) and reply.state != WAITING
            self.seen[f"{form} hold {'with' if has_outcome else 'without'} an outcome"] += 1
            if not future.done():
                future.set_result(reply)

        self._send(request, on_reply)
        return future

    def hold_blocking(self, request):
        """Everything else goes on meanwhile, as it would in other threads."""
        reply = self.hold(request, "blocking")
        self._loop.run_until(reply.done, inf)
        return reply.result()

    def _send(self, request, on_reply=lambda reply: None):
        self.holds.handlers()[type(request)](None, request, on_reply)
