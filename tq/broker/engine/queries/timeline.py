"""Puts a task's attempts, timeline records and steps in time order, and names the waits between its runs."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import attrgetter
from typing import Any, NamedTuple

from tq.broker.machine.handlers.settle import error_summary
from tq.broker.machine.timeline import DISCARDED_STEP, PARKED_RUN, RESTART, SUSPENDED_RUN, TimelineRecord
from tq.broker.machine.workflows.rows import StepRecord
from tq.json_views.values import cause_name
from tq.json_views.workflows import STEP_KINDS, STEP_STATUSES
from tq.messages import TimelineEvent
from tq.messages.workflows import COMPENSATION, DONE, SIGNAL, SLEEP, STEP, TIMED_OUT, WAITING
from tq.model.task import BLOCKED, PENDING, RETRYING, SCHEDULED, STATUS_OF_STATE, Attempt, Cause, TaskView

_WAKING_KINDS = ("sleep", "call", "signal")
_WAIT_OF_STATE = {SCHEDULED: "scheduled", RETRYING: "backoff", BLOCKED: "blocked"}


class TaskHistory(NamedTuple):
    """What the broker has about one task.

    records: oldest first. are_records_cut: older entries have been overwritten.
    steps: with the present outcomes of their children.
    follows_others: it could not start before other tasks had ended.
    schedule_at_ms: when it was submitted to start, or 0. The view has the end of its present wait instead.
    """

    task: TaskView
    records: Sequence[TimelineRecord]
    are_records_cut: bool
    steps: Sequence[StepRecord]
    follows_others: bool
    schedule_at_ms: int


class _Anchor(NamedTuple):
    """An event in a task's timeline that is not a step, with the kind of `wait` after it, until `due_ms`."""

    event: TimelineEvent
    wait: str = ""
    due_ms: int = 0


def build_timeline(history: TaskHistory, now_ms: int) -> tuple[TimelineEvent, ...]:
    task = history.task
    steps = sorted(_step_events(history, now_ms), key=attrgetter("started_ms"))
    waits = sorted(
        (step for step in steps if step.kind in _WAKING_KINDS and step.ended_ms), key=attrgetter("ended_ms")
    )
    known_ms = _known_since_ms(history)
    anchors = _anchors(history)
    events: list[TimelineEvent] = []
    for anchor, following in zip(anchors, [*anchors[1:], None], strict=True):
        events.append(anchor.event)
        if anchor.event.kind == "submitted" and known_ms:
            events.append(TimelineEvent("omitted", task.created_ms, known_ms))
        if not anchor.event.ended_ms or anchor.event.ended_ms < known_ms:
            continue
        if anchor.wait == "suspended":
            # The steps show what it waited for, so only the time after the first outcome is left to name.
            anchor = anchor._replace(due_ms=_woken_ms(waits, anchor.event.ended_ms))
        if following is not None:
            events += _past_waits(anchor, following.event.started_ms)
        elif not task.has_ended:
            events += _present_waits(anchor, task)
    return tuple(_merged(events, steps))


def _woken_ms(waits: Sequence[TimelineEvent], suspended_ms: int) -> int:
    """Return when the first wait that was open at a suspension ended, or 0."""
    later = islice(waits, bisect_right(waits, suspended_ms, key=attrgetter("ended_ms")), None)
    return next((wait.ended_ms for wait in later if wait.started_ms <= suspended_ms), 0)


def _known_since_ms(history: TaskHistory) -> int:
    """Return the time before which the task's timeline is incomplete, because old runs were dropped, or 0."""
    attempts = history.task.attempts
    oldest_attempt_ms = attempts[0].started_ms if attempts and attempts[0].number > 1 else 0
    known_ms = max(oldest_attempt_ms, history.records[0].ended_ms if history.are_records_cut else 0)
    return known_ms if known_ms > history.task.created_ms else 0


def _anchors(history: TaskHistory) -> list[_Anchor]:
    task = history.task
    first_due_ms = 0
    parked = [each.details[0] for each in history.records if each.kind == PARKED_RUN]
    # While the task is parked, the row of its latest try repeats that record.
    repeated = parked[-1] if parked and _awaits_code(task) else 0
    attempts = [each for each in task.attempts if each.number != repeated or not each.ended_ms]
    # Sorted by (start, attempts begun before or with it, position), since several may share a millisecond.
    keyed = [((each.started_ms, each.number, 0), _attempt_anchor(each)) for each in attempts]
    for entry in history.records:
        details: Any = entry.details
        if entry.kind == SUSPENDED_RUN:
            number, worker_id, token = details
            run = TimelineEvent("run", *entry[1:3], "suspended", "", number, token, worker_id)
            keyed.append(((entry.started_ms, number, -1), _Anchor(run, "suspended")))
        elif entry.kind == PARKED_RUN:
            number, worker_id, token, reason = details
            run = TimelineEvent("run", *entry[1:3], "parked", "", number, token, worker_id, error=reason)
            keyed.append(((entry.started_ms, number, -1), _Anchor(run, "parked")))
        elif entry.kind != DISCARDED_STEP:
            first_due_ms = first_due_ms or details[1]
            ended = TimelineEvent("ended", *entry[1:3], STATUS_OF_STATE[details[0]])
            if details[0] == BLOCKED:  # it was parked until this retry
                ended = TimelineEvent("blocked", *entry[1:3])
            kind = "restarted" if entry.kind == RESTART else "retried"
            before = max(
                (one.number for one in task.attempts if 0 < one.ended_ms <= entry.started_ms), default=0
            )
            keyed.append(((entry.started_ms, before, 1), _Anchor(ended)))
            keyed.append(((entry.ended_ms, before, 1), _Anchor(_moment(kind, entry.ended_ms))))
    keyed.sort(key=lambda pair: pair[0])
    first_due_ms = first_due_ms or history.schedule_at_ms
    wait = "scheduled" if first_due_ms else "blocked" if history.follows_others else ""
    anchors = [_Anchor(_moment("submitted", task.created_ms), wait, first_due_ms)]
    anchors += [anchor for _, anchor in keyed]
    if task.has_ended:
        anchors.append(_Anchor(_moment("ended", task.ended_ms)._replace(outcome=task.status)))
    return anchors


def _awaits_code(task: TaskView) -> bool:
    return task.state != BLOCKED and task.state_reason.startswith("parked:")


def _moment(kind: str, at_ms: int) -> TimelineEvent:
    return TimelineEvent(kind, at_ms, at_ms)


def _attempt_anchor(attempt: Attempt) -> _Anchor:
    run = TimelineEvent(
        "run",
        attempt.started_ms,
        attempt.ended_ms,
        cause_name(attempt.cause) if attempt.ended_ms else "running",
        attempt=attempt.number,
        token=attempt.token,
        worker_id=attempt.worker_id,
        error=error_summary(attempt.error) if attempt.error else "",
    )
    if attempt.cause in (Cause.ERROR, Cause.TIMEOUT):
        return _Anchor(run, "backoff", attempt.due_ms)
    return _Anchor(run, "snoozed", attempt.due_ms) if attempt.due_ms else _Anchor(run)


def _ready_ms(anchor: _Anchor, until_ms: int) -> int:
    """Return when a task became ready.

    A wait whose end is unknown takes the whole gap, including any time in the queue.
    """
    from_ms = anchor.event.ended_ms
    return max(from_ms, min(anchor.due_ms or until_ms, until_ms)) if anchor.wait else from_ms


def _past_waits(anchor: _Anchor, until_ms: int) -> Iterator[TimelineEvent]:
    from_ms, ready_ms = anchor.event.ended_ms, _ready_ms(anchor, until_ms)
    if ready_ms > from_ms and anchor.wait != "suspended":
        yield TimelineEvent(anchor.wait, from_ms, ready_ms, due_ms=anchor.due_ms)
    if until_ms > ready_ms:
        yield TimelineEvent("queued", ready_ms, until_ms)


def _present_waits(anchor: _Anchor, task: TaskView) -> Iterator[TimelineEvent]:
    if anchor.wait == "parked" and _awaits_code(task):
        yield TimelineEvent("parked", anchor.event.ended_ms)
    elif task.state == PENDING:
        ready_ms = _ready_ms(anchor, task.updated_ms)
        yield from _past_waits(anchor, ready_ms)
        yield TimelineEvent("queued", ready_ms)
    elif anchor.wait != "suspended" and task.state in _WAIT_OF_STATE:
        kind = anchor.wait if anchor.event.kind == "run" and anchor.due_ms else _WAIT_OF_STATE[task.state]
        due_ms = 0 if task.state == BLOCKED else task.schedule_at_ms
        yield TimelineEvent(kind, anchor.event.ended_ms, due_ms=due_ms)


def _step_events(history: TaskHistory, now_ms: int) -> Iterator[TimelineEvent]:
    task = history.task
    found = []
    for entry in reversed(history.records):  # a restart discards the newest step first
        if entry.kind == DISCARDED_STEP:
            details: Any = entry.details
            found.append(_step_event(StepRecord(*details), entry.ended_ms, now_ms))
    found += [_step_event(step, task.ended_ms, now_ms) for step in history.steps]
    for event in found:
        # A worker measures a step's duration with its own clock.
        yield event._replace(started_ms=max(event.started_ms, task.created_ms))


def _step_event(step: StepRecord, abandoned_ms: int, now_ms: int) -> TimelineEvent:
    """Convert a step to an event. abandoned_ms: when the task stopped waiting for anything, or 0."""
    state, ended_ms = step.state, step.ended_ms
    if state == WAITING and step.kind in (SLEEP, SIGNAL) and 0 < step.due_ms <= (abandoned_ms or now_ms):
        # The machine applies a deadline only when the task asks again.
        state, ended_ms = DONE if step.kind == SLEEP else TIMED_OUT, step.due_ms
    outcome = STEP_STATUSES[state] if step.is_awaited else "unread"
    if step.is_cancelled:
        outcome, ended_ms = "cancelled", step.cancelled_ms or step.ended_ms
    elif state == WAITING:
        if step.kind == STEP:  # its failure was withdrawn
            outcome = "failed"
        elif step.kind == COMPENSATION and not step.child_seq:
            outcome, ended_ms = "registered", step.created_ms
        elif step.kind == COMPENSATION or not abandoned_ms:
            ended_ms = 0
        else:
            outcome, ended_ms = "abandoned", abandoned_ms
    return TimelineEvent(
        STEP_KINDS[step.kind],
        step.created_ms,
        ended_ms and max(ended_ms, step.created_ms),
        outcome,
        step.name if step.occurrence == 1 else f"{step.name} #{step.occurrence}",
        due_ms=step.due_ms,
        child_id=step.child_id or None,
        error=error_summary(step.error) if step.error and not step.is_cancelled else "",
        signal=step.signal,
    )


def _merged(events: list[TimelineEvent], steps: list[TimelineEvent]) -> Iterator[TimelineEvent]:
    """Merge a task's events and steps by time.

    Within one millisecond, a step follows the run that began it and precedes what came after that run.
    """
    at, is_after_run = 0, False
    for event in events:
        while at < len(steps) and steps[at].started_ms < event.started_ms + is_after_run:
            yield steps[at]
            at += 1
        yield event
        is_after_run = event.kind == "run"
    yield from steps[at:]
