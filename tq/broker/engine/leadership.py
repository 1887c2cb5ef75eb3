"""What a node does when it begins to lead, and when it leads no more.

Nothing here trusts another node's clock: leases end by the entries' time, which a new leader goes on with from its own
wall clock, and that may be ahead. So what is left of each lease is given to it anew, before anything falls due.
"""

from __future__ import annotations

from tq.broker.engine.dispatcher import TaskDispatcher
from tq.broker.engine.proposer import Proposer, ignore_reply
from tq.broker.engine.worker_handlers import WorkerHandlers
from tq.broker.machine.commands import ExtendLeases
from tq.broker.machine.state import MachineState
from tq.broker.sessions.registry import WorkerRegistry, stepped_down_error
from tq.broker.sessions.waiters import Waiters

RENEW_THRESHOLD_MS = 500
"""A smaller jump of the entries' time is less than the slack that leases have."""
LEASES_MAX = 2_000
"""Leases in one command."""


def on_elected(state: MachineState, attendance: WorkerHandlers, proposer: Proposer, *, now_ms: int) -> None:
    """Give every session the grace to come back, and every lease the time it had left. now_ms: the entries' time."""
    if now_ms - state.clock_ms > RENEW_THRESHOLD_MS:
        renew_leases(state, proposer, state.clock_ms)
    attendance.start_grace_periods()


def on_step_down(roster: WorkerRegistry, deliveries: TaskDispatcher, waiters: Waiters) -> None:
    """Let workers go, and whoever waits for tasks to end: a node that was cut off would never tell them anything."""
    peers = dict.fromkeys((*roster.clear(), *waiters.peers()))
    deliveries.end_claims()
    for peer in peers:
        waiters.release(peer)
        peer.dismiss(stepped_down_error())


def renew_leases(state: MachineState, proposer: Proposer, then_ms: int) -> None:
    """Give every lease the time that it had left at then_ms. What is proposed after this finds it done."""
    for session_id, session in state.sessions.items():
        items = []
        for task_id, token in session.held.items():
            hold = state.live_tasks[task_id].lease
            assert hold is not None, "a session holds what has a lease"
            items.append((task_id, token, max(1, hold.deadline_ms - then_ms)))
        for start in range(0, len(items), LEASES_MAX):
            part = tuple(items[start : start + LEASES_MAX])
            proposer.add(ExtendLeases(session_id, part), ignore_reply, tasks=len(part))
