"""Bounds how long compensations wait for a cancelled attempt that its worker never settles."""

from collections.abc import Callable
from itertools import islice

from tq.broker.engine.commit.proposer import Proposer, ignore_reply
from tq.broker.engine.component import Component
from tq.broker.machine.commands import AbandonAttempt
from tq.broker.machine.effects import ApplyResult, RevokeLease
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import stopping_key

STOPPING_MS_MAX = 60_000
"""How long a cancelled attempt may take to stop. The time starts again under a new leader."""
SWEEP_LEASES_MAX = 1_000


class StoppingDeadlines(Component):
    def __init__(self, state: MachineState, proposer: Proposer, now_ms: Callable[[], int]) -> None:
        self._state = state
        self._proposer = proposer
        self._now_ms = now_ms
        self._due_ms: dict[tuple[bytes, int], int] | None = None
        """When each cancelled attempt must have stopped, by its lease, oldest first.

        None unless this node leads.
        """

    def on_elected(self) -> None:
        leases = [lease for session in self._state.sessions.values() for lease in session.revoked]
        self._due_ms = dict.fromkeys(leases, self._now_ms() + STOPPING_MS_MAX)

    def on_step_down(self) -> None:
        self._due_ms = None

    def on_effects(self, outcome: ApplyResult) -> None:
        for effect in outcome.effects:
            if type(effect) is RevokeLease and self._due_ms is not None:
                self._due_ms.setdefault((effect.task_id, effect.token), self._now_ms() + STOPPING_MS_MAX)

    def sweep(self) -> None:
        deadlines, now_ms = self._due_ms or {}, self._now_ms()
        for lease, due_ms in list(islice(deadlines.items(), SWEEP_LEASES_MAX)):
            if due_ms > now_ms:
                break
            del deadlines[lease]
            if self._state.workflows.stored.read(stopping_key(*lease)) is not None:
                self._proposer.add(AbandonAttempt(*lease), ignore_reply)
