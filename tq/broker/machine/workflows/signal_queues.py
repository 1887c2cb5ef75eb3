"""Keeps the unread signals of one name in the order of their arrival, at a constant cost per signal.

From version 5 they are a linked list: the inbox has the ids of the `first` and the `last`, and each step that
of the next. Links are signal ids, so a row can get another number without a change to the list. The signals
that earlier versions put in `Inbox.unread` come before it.

A signal that a wait gives back is inserted by age. The search starts at the one that was `returned` before
it, so returning many in their order is not quadratic.
"""

from tq.broker.machine.old_data import SIGNAL_QUEUES_VERSION
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.rows import Durable, Inbox, StepRecord


def first_number(state: MachineState, owner: Durable, inbox: Inbox) -> int:
    """Return the number of the oldest signal of an inbox that has one."""
    return inbox.unread[0] if inbox.unread else _find(state, owner, inbox.first)[0]


def without_first(inbox: Inbox, first: StepRecord) -> Inbox:
    if inbox.unread:
        return inbox._replace(unread=inbox.unread[1:])
    return inbox._replace(first=first.next_signal, returned=b"")


def insert(
    state: MachineState, owner: Durable, inbox: Inbox, number: int, step: StepRecord
) -> tuple[Inbox, StepRecord]:
    """Add an unread signal. Return the inbox and the signal's step, which the caller stores."""
    is_newest = step.arrival == owner.signals
    if state.version < SIGNAL_QUEUES_VERSION or (
        inbox.unread
        and not is_newest
        and _age(state.workflows.step(owner.seq, inbox.unread[-1])) >= _age(step)
    ):
        return _insert_listed(state, owner, inbox, number, step), step
    if not inbox.first:
        return inbox._replace(first=step.signal_id, last=step.signal_id, returned=step.signal_id), step
    before = _find(state, owner, inbox.last) if is_newest else _find_last_older(state, owner, inbox, step)
    if not is_newest:
        inbox = inbox._replace(returned=step.signal_id)
    if before is None:
        return inbox._replace(first=step.signal_id), step._replace(next_signal=inbox.first)
    state.workflows.write_step(owner, before[0], before[1]._replace(next_signal=step.signal_id))
    if before[1].next_signal:
        return inbox, step._replace(next_signal=before[1].next_signal)
    return inbox._replace(last=step.signal_id), step


def link_listed(state: MachineState, owner: Durable, inbox: Inbox, limit: int) -> Inbox:
    """Convert up to `limit` of an inbox's unread signals from the list of older versions to the linked list.

    They move from the end of `Inbox.unread` to the front of the linked list.
    """
    for number in reversed(inbox.unread[-limit:]):
        step = state.workflows.step(owner.seq, number)
        state.workflows.write_step(owner, number, step._replace(next_signal=inbox.first))
        inbox = inbox._replace(first=step.signal_id, last=inbox.last if inbox.first else step.signal_id)
    return inbox._replace(unread=inbox.unread[:-limit])


def _insert_listed(state: MachineState, owner: Durable, inbox: Inbox, number: int, step: StepRecord) -> Inbox:
    at = len(inbox.unread)
    if step.arrival < owner.signals:
        ages = (_age(state.workflows.step(owner.seq, each)) for each in inbox.unread)
        at = next((at for at, age in enumerate(ages) if age >= _age(step)), at)
    return inbox._replace(unread=(*inbox.unread[:at], number, *inbox.unread[at:]))


def _find_last_older(
    state: MachineState, owner: Durable, inbox: Inbox, step: StepRecord
) -> tuple[int, StepRecord] | None:
    """Find the signal after which a new one belongs.

    Signals of version 3 can have the same age. They are returned in their order, so the later follows.
    """
    older = _find(state, owner, inbox.returned) if inbox.returned else None
    if older is not None and _age(older[1]) > _age(step):
        older = None
    signal_id = inbox.first if older is None else older[1].next_signal
    while signal_id and _age((found := _find(state, owner, signal_id))[1]) < _age(step):
        older, signal_id = found, found[1].next_signal
    return older


def _find(state: MachineState, owner: Durable, signal_id: bytes) -> tuple[int, StepRecord]:
    number = rows.unpack(state.workflows.require(rows.signal_id_key(owner.seq, signal_id)))
    return number, state.workflows.step(owner.seq, number)


def _age(step: StepRecord) -> tuple[int, int]:
    return step.ended_ms, step.arrival
