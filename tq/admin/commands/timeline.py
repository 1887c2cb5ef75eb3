"""The timeline that `status` prints."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tq.admin.output import humanize, tables
from tq.admin.output.answer_steps import answer_step_names
from tq.admin.output.model import Cell, Grid, KeyValues, Part, Styled, TextBlock
from tq.admin.output.printer import Result
from tq.admin.session import call
from tq.errors import TaskNotFound, Unsupported
from tq.json_views.timeline import TIMELINE
from tq.json_views.workflows import STEP_KINDS
from tq.messages import GetTimeline, Timeline, TimelineEvent
from tq.model import ids

if TYPE_CHECKING:
    from tq.client.sync.client import Client

EVENTS_SHOWN_MAX = 40
"""The most events that the timeline table shows.

It shows the latest ones, and the last of each earlier failure, retry and open wait.
"""
_FAILURES = frozenset({"error", "timeout", "crash", "lease_lost", "fatal", "failed", "timed_out", "parked"})


def with_timeline(task: Result, client: Client, task_id: bytes, now_ms: int) -> Result:
    """Add the timeline of a task that has done more than wait and run once."""
    try:
        timeline = call(client, GetTimeline(task_id), Timeline)
    except Unsupported, TaskNotFound:  # StackDuck's stores, or the task has just been deleted
        return task
    kinds = [event.kind for event in timeline.events]
    if kinds.count("run") < 2 and {"retried", "restarted", *STEP_KINDS}.isdisjoint(kinds):
        return task
    answers = answer_step_names(task.document)
    events = [event for event in timeline.events if event.name not in answers]
    shown = _select(events)
    rows = [_row(event, timeline.events[0].started_ms, now_ms) for event in shown]
    parts: list[Part] = [Grid(["TIMELINE", ">START", ">DURATION", "OUTCOME", "DETAIL"], rows)]
    if hidden := len(events) - len(shown):
        parts.append(Styled(f"and {humanize.number(hidden)} earlier events; --format json lists all", "dim"))
    at = next((at for at, part in enumerate(task.view) if isinstance(part, TextBlock)), len(task.view))
    document = {**task.document, "timeline": TIMELINE.encode(timeline)}
    facts = [_with_whole_duration(part, timeline, now_ms) for part in task.view[:at]]
    return Result(document, [*facts, *parts, *task.view[at:]])


def _with_whole_duration(part: Part, timeline: Timeline, now_ms: int) -> Part:
    """Replace the times of the last run by those of the task, from its first run on."""
    runs = [event for event in timeline.events if event.kind in ("run", "omitted")]
    if not isinstance(part, KeyValues) or len(runs) < 2:
        return part
    started_ms, last = runs[0].started_ms, timeline.events[-1]
    ended_ms = last.started_ms if last.kind == "ended" else 0
    whole = {
        "started": ("started", tables.when(started_ms, now_ms)),
        "ran for": ("took", humanize.duration(ended_ms - started_ms) if ended_ms else ""),
    }
    return KeyValues([whole.get(name, (name, value)) for name, value in part[0]])


def _select(events: Sequence[TimelineEvent]) -> list[TimelineEvent]:
    notable = [
        event
        for event in events[:-EVENTS_SHOWN_MAX]
        if not event.ended_ms or event.outcome in _FAILURES or event.kind in ("ended", "retried", "restarted")
    ]
    latest = {(event.kind, event.name, event.outcome, event.error): event for event in notable}
    notable = [
        event for event in notable if latest[event.kind, event.name, event.outcome, event.error] is event
    ]
    return [*notable[-EVENTS_SHOWN_MAX:], *events[-EVENTS_SHOWN_MAX:]]


def _row(event: TimelineEvent, origin_ms: int, now_ms: int) -> list[Cell]:
    is_moment = event.ended_ms == event.started_ms and event.kind not in ("run", "step")
    length_ms = max(0, (event.ended_ms or now_ms) - event.started_ms)
    outcome = tables.LABELS.get(event.outcome, "") if event.kind == "ended" else ""
    outcome = outcome or event.outcome.replace("_", " ") or ("" if event.ended_ms else "waiting")
    return [
        _title(event),
        f"+{humanize.duration(event.started_ms - origin_ms)}",
        "" if is_moment else humanize.duration(length_ms),
        Styled(outcome, "red" if event.outcome in _FAILURES or event.outcome == "dead_letter" else ""),
        _detail(event, now_ms),
    ]


def _title(event: TimelineEvent) -> str:
    if event.kind == "run":
        return f"attempt {event.attempt}"
    return f"  {event.kind} {event.name}" if event.name else event.kind


def _detail(event: TimelineEvent, now_ms: int) -> str:
    if event.error:
        return event.error
    if event.signal:
        return f"received {event.signal}"
    if event.due_ms > now_ms and not event.ended_ms:
        verb = "times out" if event.kind in ("signal", "call") else "ends"
        return f"{verb} in {humanize.duration(event.due_ms - now_ms)}"
    if event.kind == "omitted":
        return "some events of this period are no longer kept"
    return f"task {ids.to_text(event.child_id)}" if event.child_id else event.worker_id
