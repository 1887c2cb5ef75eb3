"""Decides what a retry from a step discards, or why it is refused."""

import re
from bisect import bisect_left
from collections.abc import Container
from typing import TypeAlias

from tq.broker.machine.commands import RewindPlan
from tq.broker.machine.exhaustion import exhaustion_of
from tq.broker.machine.parking import parking_of
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.broker.machine.workflows.rows import Durable, Rewind, StepRecord, WorkflowRows
from tq.broker.machine.workflows.signals import RETRY_MS
from tq.errors import BadRequest, BrokerUnavailable, InvalidStatus, TqError
from tq.messages.workflows import CALL, COMPENSATION, STEP
from tq.model.ids import to_text

NAMES_SHOWN_MAX = 5
_NUMBERED_NAME = re.compile(r"(.+?) ?#([0-9]{1,9})")

Steps: TypeAlias = dict[int, StepRecord]


def revision_of(task: LiveTask | EndedRecord, owner: Durable) -> tuple[int, ...]:
    """Return a stamp of a task's steps, which changes if a plan to discard some may be out of date.

    A new unread signal leaves it unchanged.
    """
    parking = (parking_of(task) or exhaustion_of(task)) if isinstance(task, LiveTask) else None
    stopped_ms = task.ended_ms if isinstance(task, EndedRecord) else parking.parked_ms if parking else 0
    return owner.seq, stopped_ms, owner.reached, owner.signals - owner.steps, owner.retries, owner.token


def plan_rewind(
    table: WorkflowRows,
    live_ids: Container[bytes],
    owner: Durable,
    steps: Steps,
    name: str,
) -> RewindPlan | TqError:
    """Decide which steps a retry from the named step discards, or refuse it.

    steps: all the owner's, by number. The plan has no revision.
    """
    task = f"task {to_text(owner.task_id)}"
    void = frozenset(owner.void_steps)
    named = {n: step for n, step in steps.items() if step.is_awaited and step.call is None and n not in void}
    target = _find_target(named, name)
    if target is None:
        return unknown_step_error(owner.task_id, name, [step.name for step in named.values()])
    if _is_place_unknown(owner, named, target):
        return InvalidStatus(
            f"an earlier release did not record when {task} received the signal of {name!r};"
            " name a step before or after that wait"
        )
    first, tie = cut = named[target].place(target)
    members = bisect_left(range(owner.members), first, key=lambda at: table.child(owner.seq, at).step)
    rewind = Rewind(first, tie, 0, members, owner.reached, is_continuing=False)
    removed = [step for number, step in steps.items() if rewind.is_removed(number, step)]
    if refusal := _check_compensations(live_ids, owner, steps, removed):
        return InvalidStatus(f"{task} cannot be retried from {name!r}: {refusal}")
    inner_name = named[target].name
    kept = {
        number: step
        for number, step in named.items()
        if step.place(number) < cut and not (step.kind == STEP and inner_name.startswith(_scope(step)))
    }
    emptied = [n for n, step in named.items() if n < first and n not in kept and not step.signal_id]
    depth = min(len(kept), max(1, owner.highest_depth - (len(named) - len(kept))))
    return RewindPlan(
        (),
        first,
        tie,
        len(removed),
        members,
        tuple(sorted((*owner.void_steps, *emptied))),
        depth,
        max(kept, key=lambda number: kept[number].place(number), default=0),
    )


def changed_error(task_id: bytes) -> BrokerUnavailable:
    text = f"task {to_text(task_id)} changed while its steps were being read; try again"
    return BrokerUnavailable(text, retry_after_ms=RETRY_MS)


def unknown_step_error(task_id: bytes, name: str, names: list[str]) -> BadRequest:
    distinct = list(dict.fromkeys(names))
    shown = ", ".join(map(repr, distinct[-NAMES_SHOWN_MAX:]))
    which = "its last steps are" if len(distinct) > NAMES_SHOWN_MAX else "its steps are"
    advice = f"{which} {shown}" if names else "it has none, so retry it without from_step"
    return BadRequest(f"task {to_text(task_id)} has no saved step {name!r}; {advice}")


def _scope(step: StepRecord) -> str:
    """Return the prefix of the names of the steps that are nested in this one."""
    return _scope_of(step.name, step.occurrence)


def _scope_of(name: str, occurrence: int) -> str:
    return f"{name}/" if occurrence == 1 else f"{name}#{occurrence}/"


def _find_target(named: Steps, name: str) -> int | None:
    """Return the number of the first step that has this name, or is nested in one that does.

    An outer step is saved after its inner ones, or never.
    """
    found = [
        number for number, step in named.items() if step.name == name or step.name.startswith(f"{name}/")
    ]
    if match := _NUMBERED_NAME.fullmatch(name):
        key = match[1], int(match[2])
        found += [
            number
            for number, step in named.items()
            if (step.name, step.occurrence) == key or step.name.startswith(_scope_of(*key))
        ]
    return min(found, key=lambda number: named[number].place(number), default=None)


def _is_place_unknown(owner: Durable, named: Steps, number: int) -> bool:
    """Whether the history does not record at which point the task received this signal.

    Before version 5, a signal that came before its wait kept only the place of its arrival.
    """
    step = named[number]
    was_unread = bool(step.signal_id) and step.created_ms == step.ended_ms
    return was_unread and step.taken_at is None and not owner.has_queues and number < max(named)


def _check_compensations(
    live_ids: Container[bytes], owner: Durable, steps: Steps, removed: list[StepRecord]
) -> str:
    if owner.is_compensated and owner.task_id not in live_ids:
        last = [step for step in steps.values() if step.kind == COMPENSATION][-1]
        verb = "has run" if last.child_id else "is about to run"
        return f"its compensation {last.name!r} {verb}, so it can only start over; retry with restart"
    for step in removed:
        if step.kind == COMPENSATION:
            return f"that would drop its compensation {step.name!r}; name a later step, or cancel the task"
        if step.undo_id:
            return f"its call {step.name!r} has been compensated; name a later step, or retry with restart"
        if step.kind == CALL and step.has_compensation and step.child_id in live_ids:
            return (
                f"that would drop the compensation of its unfinished call {step.name!r};"
                " name a later step, or cancel the task"
            )
    return ""
