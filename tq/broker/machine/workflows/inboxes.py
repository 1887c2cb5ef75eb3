"""Matches a task's signals with its waits for them, oldest first.

A name has either waits or unread signals. So one step is enough for a wait and its signal: a signal fills the
step of a wait, and a wait takes over the step of an unread signal. Only version 3 can leave a name with both.
"""

from __future__ import annotations

from typing import NamedTuple

from tq.broker.machine.state import MachineState
from tq.broker.machine.versions import INBOX_VERSION
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.rows import Durable, Inbox, StepRecord
from tq.broker.machine.workflows.steps import (
    add_step,
    check_new_step,
    check_size,
    reach_step,
    step_limit_error,
    store_value,
)
from tq.broker.machine.workflows.waits import wake
from tq.errors import TqError
from tq.limits import SIGNALS_MAX, STEPS_MAX, WAITS_MAX
from tq.messages import StepRef
from tq.messages.workflows import CANCELLED_TEXT, DONE, FAILED, SIGNAL, SLEEP, TIMED_OUT, WAITING


class Arrival(NamedTuple):
    """A signal without its value. Older ones sort first. `number` is 0 for those of version 3."""

    at_ms: int
    number: int
    name: str
    signal_id: bytes


def names_of(step: StepRecord) -> tuple[str, ...]:
    return step.signals or (step.name,)


def names_bytes(names: tuple[str, ...]) -> int:
    return sum([len(name.encode()) for name in names])


def add_wait(state: MachineState, owner: Durable, wait: StepRecord, ref: StepRef) -> int | TqError:
    """Give a new wait the oldest unread signal that it accepts, or else let it wait. Return its number."""
    size = names_bytes(wait.signals)
    found = {name: load(state, owner, name) for name in names_of(wait)}
    heads = [inbox.unread[0] for inbox in found.values() if inbox.unread]
    if (
        refusal := check_size(owner, size + len(ref.emitted_before))
        if heads
        else check_new_step(owner, ref, size)
    ):
        return refusal
    owner.value_bytes += size
    if not heads:
        number = add_step(state, owner, wait, ref)
        _listen(state, owner, number, wait, found)
        return number
    step, number = min(((state.workflows.step(owner.seq, each), each) for each in heads), key=_age)
    _store(state, owner, step.name, found[step.name]._replace(unread=found[step.name].unread[1:]))
    taken = step._replace(name=wait.name, occurrence=wait.occurrence, is_awaited=True, signals=wait.signals)
    reach_step(state, owner, number, taken._replace(signal=step.name if wait.signals else ""), ref)
    return number


def reopen_wait(state: MachineState, owner: Durable, number: int, wait: StepRecord) -> bool:
    """Let a wait that timed out receive a signal, unless one has arrived since. Return whether it can."""
    found = {name: load(state, owner, name) for name in names_of(wait)}
    if any(inbox.unread for inbox in found.values()):
        return False
    _listen(state, owner, number, wait, found)
    return True


def deliver(state: MachineState, owner: Durable, signal: Arrival, value: bytes) -> None:
    """Give a signal to the first wait whose deadline has not passed, or else keep it as unread.

    The waits before that one leave this inbox only. They time out when the task asks for them.
    """
    table = state.workflows
    inbox = load(state, owner, signal.name)
    for overdue, number in enumerate(inbox.waiting):
        step = table.step(owner.seq, number)
        if not _is_overdue(state, step):
            if overdue:
                _store(state, owner, signal.name, inbox._replace(waiting=inbox.waiting[overdue:]))
            _stop_listening(state, owner, number, step)
            break
    else:
        number, step = _add_unread(state, owner, signal)
    filled = step._replace(state=DONE, ended_ms=signal.at_ms, value_bytes=len(value), arrival=signal.number)
    name = signal.name if step.signals else ""
    table.write_step(owner, number, filled._replace(signal_id=signal.signal_id, signal=name))
    store_value(state, owner, number, value)
    table.rows[rows.signal_id_key(owner.seq, signal.signal_id)] = rows.pack(number)
    wake(state, owner, number)


def cancel_wait(state: MachineState, owner: Durable, number: int, step: StepRecord) -> StepRecord | TqError:
    """Pass on the signal that a wait has received, if any. Return the step to store."""
    table = state.workflows
    if step.state == WAITING:
        _stop_listening(state, owner, number, step)
    elif owner.steps >= STEPS_MAX + SIGNALS_MAX:
        return step_limit_error()
    else:
        value = table.require(key := rows.value_key(owner.seq, number))
        table.rows[key] = None
        owner.value_bytes -= len(value)
        signal = Arrival(step.ended_ms, step.arrival, step.signal or step.name, step.signal_id)
        deliver(state, owner, signal, value)
    emptied = step._replace(value_bytes=-1, signal_id=b"", signal="", arrival=0)
    return emptied._replace(state=FAILED, ended_ms=state.clock_ms, error=CANCELLED_TEXT)


def apply_deadline(state: MachineState, owner: Durable, number: int, step: StepRecord) -> StepRecord:
    """End a sleep or the wait for a signal, if it is due."""
    if step.state != WAITING or not _is_overdue(state, step):
        return step
    if step.kind == SIGNAL and state.version >= INBOX_VERSION:
        _stop_listening(state, owner, number, step)
    end = DONE if step.kind == SLEEP else TIMED_OUT
    return state.workflows.write_step(owner, number, step._replace(state=end, ended_ms=step.due_ms))


def _is_overdue(state: MachineState, step: StepRecord) -> bool:
    return 0 < step.due_ms <= state.clock_ms


def load(state: MachineState, owner: Durable, name: str) -> Inbox:
    if (row := state.workflows.read(rows.inbox_key(owner.seq, name))) is not None:
        return Inbox(*rows.unpack(row))
    return Inbox() if owner.has_inboxes else _take_over(state, owner, name)


def _take_over(state: MachineState, owner: Durable, name: str) -> Inbox:
    """Build an inbox from the steps of version 3, and free the occurrences of its unread signals.

    The requests of concurrent waits arrive in any order, so there can be gaps between their occurrences.
    """
    table, seq = state.workflows, owner.seq
    waiting, unread = [], []
    occurrence = last = 0
    while occurrence < last + WAITS_MAX:
        occurrence += 1
        if (number := table.number(key := rows.name_key(seq, SIGNAL, name, occurrence))) is None:
            continue
        last, step = occurrence, table.step(seq, number)
        if not step.is_awaited:
            unread.append(number)
            table.rows[key] = None
        elif step.state == WAITING and not step.signals:
            waiting.append(number)
    inbox = Inbox(tuple(waiting), tuple(unread), last)
    if last:
        _store(state, owner, name, inbox)
        table.rows[rows.last_signal_key(seq, name)] = None
    return inbox


def _store(state: MachineState, owner: Durable, name: str, inbox: Inbox) -> None:
    state.workflows.rows[rows.inbox_key(owner.seq, name)] = rows.pack(inbox)


def _age(numbered: tuple[StepRecord, int]) -> tuple[int, int, int]:
    step, number = numbered
    return step.ended_ms, step.arrival, number


def _add_unread(state: MachineState, owner: Durable, signal: Arrival) -> tuple[int, StepRecord]:
    """A signal that a cancelled wait passes on goes ahead of those that arrived after it."""
    inbox, number = load(state, owner, signal.name), owner.steps
    owner.steps += 1
    at = len(inbox.unread)
    if signal.number < owner.signals:
        ages = (_age((state.workflows.step(owner.seq, each), each))[:2] for each in inbox.unread)
        at = next((at for at, age in enumerate(ages) if age >= signal[:2]), at)
    unread, occurrence = (*inbox.unread[:at], number, *inbox.unread[at:]), inbox.last_occurrence + 1
    _store(state, owner, signal.name, Inbox((), unread, occurrence))
    return number, StepRecord(SIGNAL, signal.name, occurrence, signal.at_ms, is_awaited=False)


def _listen(
    state: MachineState, owner: Durable, number: int, wait: StepRecord, found: dict[str, Inbox]
) -> None:
    for name, inbox in found.items():
        last = inbox.last_occurrence if wait.signals else max(inbox.last_occurrence, wait.occurrence)
        _store(state, owner, name, Inbox((*inbox.waiting, number), (), last))


def _stop_listening(state: MachineState, owner: Durable, number: int, wait: StepRecord) -> None:
    for name in names_of(wait):
        inbox = load(state, owner, name)
        waiting = tuple([each for each in inbox.waiting if each != number])
        _store(state, owner, name, inbox._replace(waiting=waiting))
