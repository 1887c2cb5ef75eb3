"""Matches a task's signals with its waits for them, oldest first.

A name has either waits or unread signals. So one step is enough for a wait and its signal: a signal fills the
step of a wait, and a wait takes over the step of an unread signal. Only version 3 can leave a name with both.
"""

from typing import NamedTuple

from tq.broker.machine.old_data import INBOX_VERSION, SIGNAL_QUEUES_VERSION
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows, signal_queues
from tq.broker.machine.workflows.rows import Durable, Inbox, StepRecord
from tq.broker.machine.workflows.steps import (
    add_step,
    check_new_step,
    check_size,
    reach_step,
    step_limit_error,
    store_value,
    void_step,
)
from tq.broker.machine.workflows.waits import wake
from tq.errors import TqError
from tq.messages import StepRef
from tq.messages.workflows import CANCELLED_TEXT, DONE, FAILED, SIGNAL, SLEEP, TIMED_OUT, WAITING
from tq.model.limits import SIGNALS_MAX, STEPS_MAX, WAITS_MAX


class Arrival(NamedTuple):
    """Identifies a signal by its arrival, without its value. Older ones sort first.

    `number` is 0 for those of cluster version 3.
    """

    at_ms: int
    number: int
    name: str
    signal_id: bytes
    is_asked: bool


def names_of(step: StepRecord) -> tuple[str, ...]:
    return step.signals or (step.name,)


def names_bytes(names: tuple[str, ...]) -> int:
    return sum([len(name.encode()) for name in names])


def add_wait(state: MachineState, owner: Durable, wait: StepRecord, ref: StepRef) -> int | TqError:
    """Give a new wait the oldest unread signal that it accepts, or else let it wait. Return its number."""
    size = names_bytes(wait.signals)
    found = {name: load(state, owner, name) for name in names_of(wait)}
    oldest = _find_oldest(state, owner, found)
    if (
        refusal := check_size(owner, size + len(ref.emitted_before))
        if oldest
        else check_new_step(owner, ref, size)
    ):
        return refusal
    owner.value_bytes += size
    if oldest is None:
        number = add_step(state, owner, wait, ref)
        _listen(state, owner, number, wait, found)
        return number
    step, number = oldest
    store(state, owner, step.name, signal_queues.without_first(found[step.name], step))
    taken = step._replace(name=wait.name, occurrence=wait.occurrence, is_awaited=True, signals=wait.signals)
    if state.version >= SIGNAL_QUEUES_VERSION:
        taken = taken._replace(next_signal=b"", taken_at=(owner.steps, owner.reached))
    reach_step(state, owner, number, taken._replace(signal=step.name if wait.signals else ""), ref)
    return number


def _find_oldest(
    state: MachineState, owner: Durable, found: dict[str, Inbox]
) -> tuple[StepRecord, int] | None:
    """Return the oldest unread signal of these inboxes, and its number."""
    heads = [signal_queues.first_number(state, owner, inbox) for inbox in found.values() if inbox.has_unread]
    return min(((state.workflows.step(owner.seq, each), each) for each in heads), key=_age, default=None)


def rename_wait(
    state: MachineState, owner: Durable, number: int, step: StepRecord, signals: tuple[str, ...]
) -> TqError | None:
    """Make an open wait accept other names. It receives the oldest such signal that came in time."""
    wait, growth = step._replace(signals=signals), names_bytes(signals) - names_bytes(step.signals)
    if growth > 0 and (refusal := check_size(owner, growth)):
        return refusal
    owner.value_bytes += growth
    old_names, new_names = names_of(step), names_of(wait)
    added = {name: load(state, owner, name) for name in new_names if name not in old_names}
    for name in old_names:
        if name not in new_names:
            inbox = _without_wait(load(state, owner, name), number)
            store(state, owner, name, inbox)
            if inbox == Inbox():  # no step has the name now, so nothing else would delete the row
                state.workflows.rows[rows.inbox_key(owner.seq, name)] = None
    state.workflows.write_step(owner, number, wait)
    oldest = _find_oldest(state, owner, added)
    if oldest is None:
        _listen(state, owner, number, wait, added)
    elif not 0 < wait.due_ms <= oldest[0].ended_ms:
        _take_unread(state, owner, number, added, *oldest)
    return None


def take_older(
    state: MachineState, owner: Durable, number: int, step: StepRecord, signals: tuple[str, ...]
) -> TqError | None:
    """Swap the signal that a wait has received for an older unread one of these names, if there is one."""
    oldest = _find_oldest(state, owner, {name: load(state, owner, name) for name in signals})
    if oldest is None or _age(oldest) > _age((step, number)):
        return None
    growth = names_bytes(signals) - names_bytes(step.signals)
    emptied = check_size(owner, growth) or cancel_wait(state, owner, number, step)
    if isinstance(emptied, TqError):
        return emptied
    owner.value_bytes += growth
    wait = emptied._replace(state=WAITING, ended_ms=0, error="", signals=signals)
    state.workflows.write_step(owner, number, wait)
    _take_unread(state, owner, number, {oldest[0].name: load(state, owner, oldest[0].name)}, *oldest)
    return None


def _take_unread(
    state: MachineState, owner: Durable, to: int, found: dict[str, Inbox], unread: StepRecord, number: int
) -> None:
    """Give an open wait the first signal of one of these inboxes."""
    store(state, owner, unread.name, signal_queues.without_first(found[unread.name], unread))
    owner.depth = owner.highest_depth
    _pass_to_wait(state, owner, number, unread, to)


def _pass_to_wait(state: MachineState, owner: Durable, number: int, unread: StepRecord, to: int) -> None:
    """Give a stored unread signal to an open wait. The signal's own row becomes void."""
    value = state.workflows.require(rows.value_key(owner.seq, number))
    void_step(state, owner, number, unread)
    owner.reached += 1
    _stop_listening(state, owner, to, wait := state.workflows.step(owner.seq, to))
    _fill(state, owner, to, wait, _arrival(unread), value)


def _arrival(step: StepRecord) -> Arrival:
    return Arrival(step.ended_ms, step.arrival, step.signal or step.name, step.signal_id, step.is_asked)


def return_signal(state: MachineState, owner: Durable, number: int, step: StepRecord) -> None:
    """Discard a wait that has received a signal. Its row becomes that of the signal, which is unread."""
    table, signal = state.workflows, _arrival(step)
    table.rows[rows.name_key(owner.seq, SIGNAL, step.name, step.occurrence)] = None
    owner.value_bytes -= names_bytes(step.signals) + len(step.emitted_before)
    owner.reached -= 1
    inbox = load(state, owner, signal.name)
    occurrence = inbox.last_occurrence + 1 if step.signals else step.occurrence
    unread = StepRecord(SIGNAL, signal.name, occurrence, signal.at_ms, is_awaited=False)
    unread = _with_signal(unread, signal, step.value_bytes)
    if (receiver := _find_receiver(state, owner, inbox)) is not None:
        _pass_to_wait(state, owner, number, unread, receiver)
    else:
        last_occurrence = max(occurrence, inbox.last_occurrence)
        inbox, unread = signal_queues.insert(state, owner, inbox, number, unread)
        store(state, owner, signal.name, inbox._replace(waiting=(), last_occurrence=last_occurrence))
        table.write_step(owner, number, unread)
    delete_if_empty(state, owner, step)


def delete_if_empty(state: MachineState, owner: Durable, step: StepRecord) -> None:
    """Delete a discarded wait's signal inboxes if they are empty.

    The other waits that are about to be discarded are removed from them too.
    """
    for name in names_of(step):
        inbox = load(state, owner, name)
        waiting = tuple([each for each in inbox.waiting if not owner.discards(each)])
        if waiting or inbox.has_unread or not owner.has_inboxes:
            store(state, owner, name, inbox._replace(waiting=waiting))
        else:
            state.workflows.rows[rows.inbox_key(owner.seq, name)] = None


def reopen_wait(state: MachineState, owner: Durable, number: int, wait: StepRecord) -> bool:
    """Let a wait that timed out receive a signal, unless one has arrived since. Return whether it can."""
    found = {name: load(state, owner, name) for name in names_of(wait)}
    if any(inbox.has_unread for inbox in found.values()):
        return False
    _listen(state, owner, number, wait, found)
    undo_closing(owner, number)
    return True


def undo_closing(owner: Durable, number: int) -> None:
    """Let a task accept signals again if this wait's timeout has closed it.

    Call this when the wait is repeated, or when the code has cancelled it and so never sees its timeout.
    """
    if owner.closing_wait == number:
        owner.closing_wait = None


def deliver(state: MachineState, owner: Durable, signal: Arrival, value: bytes) -> None:
    """Give a signal to the first wait whose deadline has not passed, or else keep it as unread.

    The waits before that one leave this inbox only. They time out when the task asks for them.
    """
    table = state.workflows
    inbox = load(state, owner, signal.name)
    if (number := _find_receiver(state, owner, inbox)) is None:
        number, step = _add_unread(state, owner, inbox, signal)
    else:
        if overdue := inbox.waiting.index(number):
            store(state, owner, signal.name, inbox._replace(waiting=inbox.waiting[overdue:]))
        _stop_listening(state, owner, number, step := table.step(owner.seq, number))
    _fill(state, owner, number, step, signal, value)


def _find_receiver(state: MachineState, owner: Durable, inbox: Inbox) -> int | None:
    for number in inbox.waiting:
        if not owner.discards(number) and not _is_overdue(state, state.workflows.step(owner.seq, number)):
            return number
    return None


def _with_signal(step: StepRecord, signal: Arrival, value_bytes: int) -> StepRecord:
    return step._replace(
        state=DONE,
        ended_ms=signal.at_ms,
        value_bytes=value_bytes,
        arrival=signal.number,
        signal_id=signal.signal_id,
        is_asked=signal.is_asked,
        signal=signal.name if step.signals else "",
    )


def _fill(
    state: MachineState, owner: Durable, number: int, step: StepRecord, signal: Arrival, value: bytes
) -> None:
    table = state.workflows
    table.write_step(owner, number, _with_signal(step, signal, len(value)))
    store_value(state, owner, number, value)
    table.rows[rows.signal_id_key(owner.seq, signal.signal_id)] = rows.pack(number)
    wake(state, owner, number)


def cancel_wait(state: MachineState, owner: Durable, number: int, step: StepRecord) -> StepRecord | TqError:
    """Cancel a wait for a signal, and pass on any signal that it has received. Return the step to store."""
    table = state.workflows
    if step.state == WAITING:
        _stop_listening(state, owner, number, step)
    elif owner.steps >= STEPS_MAX + SIGNALS_MAX:
        return step_limit_error()
    else:
        value = table.require(key := rows.value_key(owner.seq, number))
        table.rows[key] = None
        owner.value_bytes -= len(value)
        deliver(state, owner, _arrival(step), value)
    emptied = step._replace(value_bytes=-1, signal_id=b"", signal="", arrival=0, is_asked=False)
    return emptied._replace(state=FAILED, ended_ms=state.clock_ms, error=CANCELLED_TEXT)


def apply_deadline(state: MachineState, owner: Durable, number: int, step: StepRecord) -> StepRecord:
    """End a sleep or the wait for a signal, if it is due."""
    if step.state != WAITING or not _is_overdue(state, step):
        return step
    if step.closes and _take_late_signal(state, owner, number, step):
        return state.workflows.step(owner.seq, number)
    if step.closes and owner.closing_wait is None:
        owner.closing_wait = number
    if step.kind == SIGNAL and state.version >= INBOX_VERSION:
        _stop_listening(state, owner, number, step)
    end = DONE if step.kind == SLEEP else TIMED_OUT
    return state.workflows.write_step(owner, number, step._replace(state=end, ended_ms=step.due_ms))


def _take_late_signal(state: MachineState, owner: Durable, number: int, wait: StepRecord) -> bool:
    """Give an overdue wait with `close=True` an unread signal, and return whether there was one.

    The task has accepted the signals that came after the deadline, so it must not close before them.
    """
    found = {name: load(state, owner, name) for name in names_of(wait)}
    if (oldest := _find_oldest(state, owner, found)) is not None:
        _take_unread(state, owner, number, found, *oldest)
    return oldest is not None


def _is_overdue(state: MachineState, step: StepRecord) -> bool:
    return 0 < step.due_ms <= state.clock_ms


def load(state: MachineState, owner: Durable, name: str) -> Inbox:
    if (row := state.workflows.read(rows.inbox_key(owner.seq, name))) is not None:
        return Inbox(*rows.unpack(row))
    return Inbox() if owner.has_inboxes else _take_over(state, owner, name)


def _take_over(state: MachineState, owner: Durable, name: str) -> Inbox:
    """Build a signal inbox from steps that cluster version 3 stored, and free its unread signals' numbers.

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
        store(state, owner, name, inbox)
        table.rows[rows.last_signal_key(seq, name)] = None
    return inbox


def store(state: MachineState, owner: Durable, name: str, inbox: Inbox) -> None:
    state.workflows.rows[rows.inbox_key(owner.seq, name)] = rows.pack_inbox(inbox)


def _age(numbered: tuple[StepRecord, int]) -> tuple[int, int, int]:
    step, number = numbered
    return step.ended_ms, step.arrival, number


def _add_unread(state: MachineState, owner: Durable, inbox: Inbox, signal: Arrival) -> tuple[int, StepRecord]:
    """Add an unread signal to an inbox.

    A signal that a cancelled wait passes on goes ahead of those that arrived after it.
    """
    number, occurrence = owner.steps, inbox.last_occurrence + 1
    owner.steps += 1
    step = StepRecord(SIGNAL, signal.name, occurrence, signal.at_ms, is_awaited=False)
    inbox, step = signal_queues.insert(state, owner, inbox, number, _with_signal(step, signal, 0))
    store(state, owner, signal.name, inbox._replace(waiting=(), last_occurrence=occurrence))
    return number, step


def _listen(
    state: MachineState, owner: Durable, number: int, wait: StepRecord, found: dict[str, Inbox]
) -> None:
    for name, inbox in found.items():
        last = inbox.last_occurrence if wait.signals else max(inbox.last_occurrence, wait.occurrence)
        store(state, owner, name, Inbox((*inbox.waiting, number), (), last))


def _stop_listening(state: MachineState, owner: Durable, number: int, wait: StepRecord) -> None:
    for name in names_of(wait):
        store(state, owner, name, _without_wait(load(state, owner, name), number))


def _without_wait(inbox: Inbox, number: int) -> Inbox:
    return inbox._replace(waiting=tuple([each for each in inbox.waiting if each != number]))
