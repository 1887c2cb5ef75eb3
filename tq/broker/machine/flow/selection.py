"""Chooses a session's next task when keyed queues, caps or queue weights are involved."""

from __future__ import annotations

from typing import TypeAlias

from tq.broker.machine.flow.control import FlowControl
from tq.broker.machine.flow.tree import Root, not_before, rank_of
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.sessions import ConsumerGroup, Session
from tq.broker.machine.state import MachineState

Candidate: TypeAlias = tuple[int, ReadyQueue, Root | None]
"""(rank, kind, root) of a queue's first eligible task. The root is None for the kind's plain tasks."""


def find_candidates(flow: FlowControl, group: ConsumerGroup, *, of_every_kind: bool) -> list[Candidate]:
    """Return the group's candidates, in no particular order. It is empty if no task is eligible."""
    found: list[Candidate] = []
    for root in flow.ready:
        if group in root.kind.groups and not root.kind.paused:
            found.append((root.rank or 0, root.kind, root))
    if group.ready:
        kinds = group.ready.values() if of_every_kind or flow.caps else (group.best(),)
        found += [(rank_of(kind.peek()), kind, None) for kind in kinds]
    if flow.caps:
        return [one for one in found if all(cap.is_open for cap in flow.caps_of(one[1]))]
    return found


def has_work(flow: FlowControl, group: ConsumerGroup) -> bool:
    """Whether the group could lease a task if it had a free slot."""
    if flow.ready or flow.caps:
        return bool(find_candidates(flow, group, of_every_kind=False))
    return bool(group.ready)


def choose(session: Session, candidates: list[Candidate]) -> Candidate:
    """Pick a queue by weight, then by priority and turn. Tasks without a fairness key share one turn."""
    if session.weights:
        queue = max(sorted(_queues(candidates)), key=lambda name: _next_balance(session, name))
        candidates = [one for one in candidates if one[1].queue == queue]
    turn = session.shared_turn
    return min(candidates, key=lambda one: one[0] if _is_fair(one) else not_before(one[0], turn))


def record_choice(
    state: MachineState, session: Session, chosen: Candidate, candidates: list[Candidate]
) -> None:
    """Advance the session's turn and its smooth weighted round robin past a contested choice."""
    if not _is_fair(chosen) and any(map(_is_fair, candidates)):
        session.shared_turn = state.next_sequence()
        state.changed_sessions[session.session_id] = session
    if session.weights and len(queues := _queues(candidates)) > 1:
        for queue in queues:
            session.balances[queue] = _next_balance(session, queue)
        session.balances[chosen[1].queue] -= sum(session.weights.get(queue, 1) for queue in queues)
        state.changed_sessions[session.session_id] = session


def _is_fair(candidate: Candidate) -> bool:
    return candidate[2] is not None and candidate[2].is_fair


def _queues(candidates: list[Candidate]) -> dict[str, None]:
    return dict.fromkeys(kind.queue for _, kind, _ in candidates)


def _next_balance(session: Session, queue: str) -> int:
    return session.balances.get(queue, 0) + session.weights.get(queue, 1)
