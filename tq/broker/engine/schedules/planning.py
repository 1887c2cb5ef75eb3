"""Computes the runs that a schedule is due for."""

from __future__ import annotations

from tq.broker.machine.commands import FireSchedule
from tq.broker.machine.schedules import Schedule
from tq.limits import SCHEDULE_BACKLOG_MAX
from tq.schedules.rules import declared_run_id, named_run_id, timing_of

LATE_MS = 60_000
"""With `missed="skip"`, a run expires this long after its due time, or at the next one if that is sooner."""


def next_due_ms(schedule: Schedule) -> int:
    """Raises BadRequest if this node lacks the time zone."""
    return timing_of(schedule.spec, schedule.cursor_ms).after(schedule.cursor_ms)


def plan_runs(schedule: Schedule, first_ms: int, now_ms: int, room: int) -> FireSchedule:
    """Return the command that handles the due times from `first_ms` to `now_ms`, or the first `room` runs."""
    spec = schedule.spec
    timing = timing_of(spec, schedule.cursor_ms)
    runs_max = SCHEDULE_BACKLOG_MAX if spec.missed == "all" else 1
    due_times = [first_ms]
    while (following_ms := timing.after(due_times[-1])) <= now_ms:
        if len(due_times) == room < runs_max:
            break
        if len(due_times) < runs_max:
            due_times.append(following_ms)
        else:
            latest_ms = timing.latest(now_ms)
            due_times[-1] = latest_ms if following_ms < latest_ms <= now_ms else following_ms
    expires_ms = spec.expires_ms
    if spec.missed == "skip" and not expires_ms:
        expires_ms = min(LATE_MS, following_ms - due_times[-1])
    runs = tuple(
        (due_ms, _run_id(schedule, due_ms), expires_ms and due_ms + expires_ms) for due_ms in due_times
    )
    return FireSchedule(spec.name, schedule.revision, runs, due_times[-1])


def _run_id(schedule: Schedule, due_ms: int) -> bytes:
    spec = schedule.spec
    if schedule.is_declared:
        return declared_run_id(spec.task.task_type, spec.task.queue, due_ms)
    return named_run_id(spec.name, due_ms)
