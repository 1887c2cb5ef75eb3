"""Computes the runs that a schedule is due for."""

from collections import Counter

from tq.broker.engine.limits.depth_limits import BROKER
from tq.broker.machine.commands import FireSchedule
from tq.broker.machine.schedules import Schedule, run_size
from tq.messages import ScheduleSpec
from tq.model.limits import SCHEDULE_BACKLOG_MAX
from tq.schedules.rules import declared_run_id, named_run_id, timing_of
from tq.schedules.timing import Cron, Interval
from tq.workflows.tree import node_bytes

LATE_MS = 60_000
"""How long after its due time a run with `missed="skip"` expires, unless the next is due sooner."""
COMMAND_NODES_MAX = 500
"""The tasks, chains and groups that one command adds for a scheduled workflow."""


def next_due_ms(schedule: Schedule) -> int:
    """Return a schedule's next due time. Raises BadRequest if this node lacks the time zone."""
    return timing_of(schedule.spec, schedule.cursor_ms).after(schedule.cursor_ms)


def run_counts(spec: ScheduleSpec, runs: int = 1) -> dict[str, int]:
    """Return the space that this many runs take in each queue and in the broker."""
    queues = Counter([node.task.queue for node in spec.workflow] or [spec.task.queue])
    return {queue: count * runs for queue, count in (*queues.items(), (BROKER, run_size(spec)))}


def run_bytes(spec: ScheduleSpec) -> int:
    return sum(map(node_bytes, spec.workflow)) if spec.workflow else len(spec.task.payload)


def plan_runs(schedule: Schedule, first_ms: int, now_ms: int, room: int) -> FireSchedule:
    """Return the command that handles the due times from `first_ms` to `now_ms`, or the first `room` runs."""
    spec = schedule.spec
    timing = timing_of(spec, schedule.cursor_ms)
    runs_max = SCHEDULE_BACKLOG_MAX if spec.missed == "all" else 1
    if spec.workflow and spec.missed == "all":
        # The runs take several commands, so each must find the same bound without knowing the others.
        first_ms = _earliest_kept_ms(timing, first_ms, now_ms)
        room = min(room, COMMAND_NODES_MAX // run_size(spec))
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


def _earliest_kept_ms(timing: Cron | Interval, first_ms: int, now_ms: int) -> int:
    """Return the first of the latest SCHEDULE_BACKLOG_MAX due times from `first_ms` to `now_ms`."""
    due_ms = now_ms + 1
    for _ in range(SCHEDULE_BACKLOG_MAX):
        if (due_ms := timing.latest(due_ms - 1)) <= first_ms:
            return first_ms
    return due_ms


def _run_id(schedule: Schedule, due_ms: int) -> bytes:
    spec = schedule.spec
    if schedule.is_declared and not spec.workflow:
        return declared_run_id(spec.task.task_type, spec.task.queue, due_ms)
    return named_run_id(spec.name, due_ms)
