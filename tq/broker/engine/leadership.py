"""The engine's actions on being elected and on stepping down.

A new leader's clock may be ahead of log time, which would expire leases early. It therefore renews every
lease for its remaining time before the first tick.
"""

from collections.abc import Callable
from itertools import batched

from tq.broker.engine.commit.proposer import Proposer, ignore_reply
from tq.broker.engine.component import Component
from tq.broker.engine.dispatcher import TaskDispatcher
from tq.broker.engine.handlers.workers import WorkerHandlers
from tq.broker.machine.commands import ExtendLeases
from tq.broker.machine.state import MachineState
from tq.broker.sessions.registry import WorkerRegistry, stepped_down_error
from tq.broker.sessions.waiters import Waiters

RENEW_THRESHOLD_MS = 500
"""The smallest jump in log time at which a new leader renews the leases. Their slack absorbs less."""
LEASES_MAX = 2_000
"""Leases in one command."""


class Leadership(Component):
    def __init__(
        self,
        state: MachineState,
        proposer: Proposer,
        workers: WorkerHandlers,
        registry: WorkerRegistry,
        dispatcher: TaskDispatcher,
        waiters: Waiters,
        now_ms: Callable[[], int],
    ) -> None:
        """Create the component. `now_ms` returns the time that a new log entry would get."""
        self._state = state
        self._proposer = proposer
        self._workers = workers
        self._registry = registry
        self._dispatcher = dispatcher
        self._waiters = waiters
        self._now_ms = now_ms

    def on_elected(self) -> None:
        """Renew the leases and start every session's grace period."""
        if self._now_ms() - self._state.clock_ms > RENEW_THRESHOLD_MS:
            renew_leases(self._state, self._proposer, self._state.clock_ms)
        self._workers.start_grace_periods()

    def on_step_down(self) -> None:
        """Dismiss workers and watchers so that they find the new leader; this node may be partitioned."""
        peers = dict.fromkeys((*self._registry.clear(), *self._waiters.peers()))
        self._dispatcher.end_claims()
        for peer in peers:
            self._waiters.release(peer)
            peer.dismiss(stepped_down_error())


def renew_leases(state: MachineState, proposer: Proposer, then_ms: int) -> None:
    """Give each lease the time it had left at `then_ms`, ahead of any later command."""
    for session_id, session in state.sessions.items():
        items = []
        for task_id, token in session.held.items():
            lease = state.live_tasks[task_id].lease
            assert lease is not None, "a session's tasks have leases"
            items.append((task_id, token, max(1, lease.deadline_ms - then_ms)))
        for part in batched(items, LEASES_MAX):
            proposer.add(ExtendLeases(session_id, part), ignore_reply, tasks=len(part))
