"""How an attempt ends, and what becomes of its task."""

from __future__ import annotations

from tq.broker.machine.commands import ExtendLeases, SettleTasks
from tq.broker.machine.finalize import finish_task, record_attempt
from tq.broker.machine.records import Lease, LiveTask
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.tables import Table
from tq.messages import SETTLED_LEASE_LOST, SETTLED_OK, Settled, SettleItem
from tq.retry import delay_ms
from tq.task import (
    CANCELLED,
    COMPLETED,
    CRASH_LIMIT,
    DEAD_LETTER,
    PENDING,
    RETRYING,
    SCHEDULED,
    Cause,
    Counters,
)

DONE, ERROR, TIMEOUT, CRASH, LEASE_LOST, RELEASED, CANCEL, SNOOZED, FATAL = (int(cause) for cause in Cause)


def settle_tasks(state: MachineState, command: SettleTasks) -> Settled:
    """End attempts. An item whose token is not the one the session holds changes nothing and says so."""
    session = state.sessions.get(command.session_id)
    if session is None:
        return Settled(bytes([SETTLED_LEASE_LOST]) * len(command.items))
    codes = bytearray()
    held, heads = session.held, state.live_tasks
    for item in command.items:
        if held.get(item[0]) == item[1]:
            _settle(state, heads[item[0]], item)
            codes.append(SETTLED_OK)
            continue
        codes.append(SETTLED_LEASE_LOST)
        if (item[0], item[1]) in session.revoked:
            # The task was taken from it before; now its slot is free, too.
            del session.revoked[item[0], item[1]]
            state.changed_sessions[session.session_id] = session
    session.update_availability()
    return Settled(bytes(codes))


def _settle(state: MachineState, head: LiveTask, item: SettleItem) -> None:
    hold = state.release(head)
    if item.cause == DONE:
        if item.result:
            state.writes.append((Table.RESULT, head.seq, item.result))
        finish_task(state, head, COMPLETED, hold=hold)
    else:
        resolve_attempt(state, head, hold, cause=item.cause, error=item.error, delay=item.delay_ms)


def resolve_attempt(
    state: MachineState, head: LiveTask, hold: Lease, *, cause: int, error: str, delay: int = -1
) -> None:
    """Decide what becomes of a task whose attempt ended without a result; its lease is off already.

    Only errors and timeouts spend max_retries. What takes workers down has a limit of its own, so that it is
    neither lost after one crash nor handed from worker to worker for ever. Handing back costs nothing.
    """
    record_attempt(state, head, hold, cause=cause, error=error)
    head.counters = increment_counter(head.counters, cause)
    if cause in (ERROR, TIMEOUT):
        _retry_or_bury(state, head, hold, error, delay)
    elif cause in (CRASH, LEASE_LOST):
        if head.counters.crashes + head.counters.leases_lost >= CRASH_LIMIT:
            reason = (
                f"it crashed or lost its worker {CRASH_LIMIT} times; the last time: {error_summary(error)}"
            )
            finish_task(state, head, DEAD_LETTER, reason=reason, hold=hold)
        else:
            _hand_back(state, head)
    elif cause == CANCEL:
        finish_task(
            state,
            head,
            CANCELLED,
            reason=error_summary(error) if error.strip() else "cancelled by its handler",
            hold=hold,
        )
    elif cause in (RELEASED, SNOOZED):
        if cause == SNOOZED and delay < 0:
            # At once would be a loop between broker and worker as fast as both can turn.
            delay = delay_ms(head.policy.retry_policy, head.counters.snoozes, head.task_id)
        if delay > 0:
            state.wait_until(head, SCHEDULED, state.clock_ms + delay)
        else:
            _hand_back(state, head)
    else:
        finish_task(state, head, DEAD_LETTER, reason=f"fatal: {error_summary(error)}", hold=hold)


def _retry_or_bury(state: MachineState, head: LiveTask, hold: Lease, error: str, delay: int) -> None:
    failures = head.counters.errors + head.counters.timeouts
    if failures > head.policy.max_retries:
        reason = f"failed {failures} of {failures} times; the last time: {error_summary(error)}"
        finish_task(state, head, DEAD_LETTER, reason=reason, hold=hold)
        return
    if delay < 0:
        delay = delay_ms(head.policy.retry_policy, failures, head.task_id)
    state.wait_until(head, RETRYING, state.clock_ms + delay)


def _hand_back(state: MachineState, head: LiveTask) -> None:
    state.transition(head, PENDING)
    head.policy.kind.requeue(head, head.policy.priority)


def increment_counter(counters: Counters, cause: int) -> Counters:
    """The counters after one more of this cause."""
    field = _FIELD_OF_CAUSE.get(cause)
    if field is None:
        return counters
    changed = list(counters)
    changed[field] += 1
    return Counters(*changed)


_FIELD_OF_CAUSE = {ERROR: 0, FATAL: 0, TIMEOUT: 1, CRASH: 2, LEASE_LOST: 3, RELEASED: 4, SNOOZED: 5}


def error_summary(text: str) -> str:
    """The line of an error that says what it was, shortened: the first one, of a bare traceback the last."""
    lines = text.strip().splitlines()
    if not lines:
        return "no text"
    return lines[-1 if lines[0].startswith("Traceback") else 0][:200]


def extend_leases(state: MachineState, command: ExtendLeases) -> Settled:
    codes = bytearray()
    for task_id, token, ms in command.items:
        head = state.live_tasks.get(task_id)
        hold = head.lease if head is not None else None
        if head is None or hold is None or hold.token != token or hold.session_id != command.session_id:
            codes.append(SETTLED_LEASE_LOST)
            continue
        state.deadlines.remove(head, hold.deadline_ms)
        head.lease = hold._replace(deadline_ms=state.clock_ms + ms)
        state.deadlines.add(head, head.lease.deadline_ms)
        state.touched[head.seq] = head
        codes.append(SETTLED_OK)
    return Settled(bytes(codes))


HANDLERS: CommandHandlers = {SettleTasks: settle_tasks, ExtendLeases: extend_leases}
