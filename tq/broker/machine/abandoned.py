"""Keeps counting an abandoned attempt against its concurrency limits, since its handler still runs.

A worker settles an attempt that it cannot stop, so that the failure is reported and the slot is free. The
keys stay with the session until the worker settles the lease again, the session closes, or ABANDONED_MS_MAX
has passed. A revoked attempt is listed even without keys, so that its task can be shown as stopping.
"""

from collections.abc import Iterable

from tq.broker.machine.flow.keys import KeyId
from tq.broker.machine.old_data import CANCELLED_RUNS_VERSION
from tq.broker.machine.sessions import Session
from tq.broker.machine.state import MachineState
from tq.model.task import ABANDONED_MS_MAX

SESSION_ABANDONED_MAX = 1_000
"""The most abandoned attempts of one session that still count against limits. Further ones do not."""


def keep_keys(state: MachineState, session: Session, leases: Iterable[tuple[bytes, int]]) -> None:
    """Keep counting these abandoned attempts against their concurrency limits after they are settled.

    Call this before the leases are settled. A resent or stale one changes nothing.
    """
    for lease in leases:
        if lease in session.abandoned or len(session.abandoned) >= SESSION_ABANDONED_MAX:
            continue
        if session.held.get(lease[0]) == lease[1]:
            keys = state.flow.hold(state.live_tasks[lease[0]])
        elif keys := session.revoked.get(lease, ()):
            session.revoked[lease] = ()
        if keys or (lease in session.revoked and state.version >= CANCELLED_RUNS_VERSION):
            add(state, session, lease, state.clock_ms + ABANDONED_MS_MAX, keys)
            state.changed_sessions[session.session_id] = session


def add(
    state: MachineState, session: Session, lease: tuple[bytes, int], until_ms: int, keys: tuple[KeyId, ...]
) -> None:
    """Record an abandoned attempt and its deadline. The caller adds it to the counts of its limits."""
    session.abandoned[lease] = until_ms, keys
    state.abandoned.add((until_ms, session.session_id, *lease))
    state.flow.abandoned.update(keys)


def free_keys(state: MachineState, session: Session, lease: tuple[bytes, int]) -> None:
    until_ms, keys = session.abandoned.pop(lease)
    state.abandoned.discard((until_ms, session.session_id, *lease))
    counts = state.flow.abandoned
    for key_id in keys:
        counts[key_id] -= 1
        if not counts[key_id]:
            del counts[key_id]
    state.flow.free(keys)
    state.changed_sessions[session.session_id] = session


def free_overdue(state: MachineState, limit: int) -> int:
    """Stop counting up to `limit` abandoned attempts whose deadline has passed. Return how many."""
    count = 0
    while count < limit and (first := state.abandoned.first()) is not None and first[0] <= state.clock_ms:
        free_keys(state, state.sessions[first[1]], first[2:])
        count += 1
    return count
