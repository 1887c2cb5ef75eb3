"""Messages of schedules, which the leader fires."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.messages.workflows import WorkflowNode
from tq.model import limits
from tq.model.bounds import Bounds, Columns, EpochMs, LongText, Since, Uuid
from tq.model.retry import DelayMs
from tq.model.task import Name, NameOrEmpty, TaskSpec

OVERLAP_POLICIES = ("allow", "skip")
MISSED_POLICIES = ("once", "skip", "all")
TEMPLATE_ID = bytes(16)
"""The id of a schedule's task. Each run gets its own."""

_Rejection: TypeAlias = Annotated[tuple[Name, LongText], Columns("name", "reason")]
_Nodes: TypeAlias = Annotated[tuple[WorkflowNode, ...], Bounds(0, limits.SCHEDULE_NODES_MAX)]


class ScheduleSpec(NamedTuple):
    """What to run and when. Set either `cron` or `every_ms`.

    task: the template of the runs, without a start time, an expiry or dependencies. Its id is ignored.
    overlap: `skip` leaves out a due time while an earlier run is unfinished.
    missed: what happens to due times while no worker takes the runs, or the broker is down.
    expires_ms: a run expires if it has not started this long after its due time; 0 for never.
    workflow: the nodes of a chain or group to run instead, root first, as in `SubmitWorkflow`. `task` is then
    the root's. Each run gets its own ids. No task expires or has a start time, and no first task a delay.
    """

    name: Name
    task: TaskSpec
    cron: Annotated[str, Bounds(0, limits.TEXT_CHARS_MAX, multiline=True)] = ""
    tz: Name = "UTC"
    every_ms: DelayMs = 0
    overlap: str = "allow"
    missed: str = "once"
    expires_ms: DelayMs = 0
    workflow: Annotated[_Nodes, Since(3, cluster_version=3)] = ()


class SetSchedule(NamedTuple):
    """Create or replace a schedule. It stays paused if it was, and keeps its due times if they are equal."""

    schedule: ScheduleSpec


class DeclareSchedules(NamedTuple):
    """All schedules in a worker's code, sent after each registration.

    started_ms: when the worker started. Where workers disagree, the latest one wins.
    allows_partial: store the acceptable schedules and report the others. Otherwise one rejection fails all.
    """

    session_id: Uuid
    started_ms: EpochMs
    schedules: Annotated[tuple[ScheduleSpec, ...], Bounds(0, limits.NAMES_MAX, distinct=True)]
    allows_partial: Annotated[bool, Since(3, is_hint=True)] = False


class Declared(NamedTuple):
    """The result of declaring a worker's schedules.

    `rejected` has the name of each schedule that the broker does not fire, and the reason.
    """

    rejected: Annotated[tuple[_Rejection, ...], Since(3)] = ()


class ListSchedules(NamedTuple):
    """Read one page in code point order, beginning with the name `start`."""

    start: NameOrEmpty = ""
    limit: Annotated[int, Bounds(1, limits.PAGE_SCHEDULES_MAX)] = limits.PAGE_SCHEDULES_MAX


class PauseSchedule(NamedTuple):
    """Pause or resume a schedule. Due times that pass while it is paused are not made up."""

    name: Name
    paused: bool = True


class TriggerSchedule(NamedTuple):
    """Submit one run now, even if the schedule is paused. The client generates `task_id`."""

    name: Name
    task_id: Uuid


class DeleteSchedule(NamedTuple):
    """Delete a schedule. Its runs stay."""

    name: Name


class ScheduleDeleted(NamedTuple):
    existed: bool


class ScheduleRun(NamedTuple):
    """A task that a schedule has started. `state` is the task's, or 0 if it has been deleted."""

    task_id: Uuid
    due_ms: int
    state: int


class ScheduleView(NamedTuple):
    """A schedule as reported to clients.

    declared: it comes from a decorator.
    next_run_ms: 0 while paused.
    runs: the latest ones, newest first.
    workflow: a one-line outline of its chain or group, such as `group(fetch * 3) | merge`; empty for a task.
    """

    name: str
    task_type: str
    queue: str
    cron: str
    tz: str
    every_ms: int
    overlap: str
    missed: str
    paused: bool
    declared: bool
    next_run_ms: int
    runs: tuple[ScheduleRun, ...]
    workflow: Annotated[str, Since(3)] = ""


class SchedulePage(NamedTuple):
    """A page of schedules. `next_start` is the `start` of the next page, or empty after the last."""

    schedules: tuple[ScheduleView, ...]
    total: int
    next_start: str = ""
