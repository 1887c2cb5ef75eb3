"""The schedules and their commands.

The machine evaluates no cron expression, because time zone data differs between nodes. The leader names the
due times in `FireSchedule`, which applies only to the revision that it was computed from. A due time is thus
handled once, whichever leader proposes it and however often.
"""

from collections import Counter
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple, cast

from tq.broker.machine.commands import (
    CompleteSchedule,
    FireSchedule,
    PutSchedule,
    RemoveSchedule,
    RetireSchedule,
    RunSchedule,
    SetSchedulePause,
    SubmitTasks,
)
from tq.broker.machine.gated_fields import as_of_version
from tq.broker.machine.handlers.submit import exists, submit_tasks
from tq.broker.machine.old_data import KEPT_RUN_TIME_SCHEDULE_VERSION, RUN_DUE_TIME_VERSION
from tq.broker.machine.sorted_set import SortedSet
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows.scheduled import add_run, has_started, is_run
from tq.broker.tables import Table
from tq.errors import BadRequest, ScheduleNotFound, TqError
from tq.messages import Changed, Done, ScheduleDeleted, ScheduleSpec, TaskRef
from tq.model.limits import SCHEDULE_BACKLOG_MAX, SCHEDULES_MAX
from tq.model.metadata import due_time_entry, with_entries
from tq.model.task import PENDING
from tq.protocol.schemas import schema_of

SCHEDULE_PREFIX = "schedule/"
"""Prefix of the META keys of schedules. They sort after the row that holds the version."""
RECENT_RUNS = 5


class Schedule(NamedTuple):
    """A schedule's row.

    cursor_ms: due times up to this one have been handled. An interval counts from it.
    revision: the log index of the last change.
    retired_ms: since when no worker declares it, or 0. It is then invisible and does not fire.
    runs: (due time, task id) of the latest runs, newest first.
    backlog: how many runs in a row were submitted before a worker took the latest.
    """

    spec: ScheduleSpec
    is_declared: bool
    cursor_ms: int
    revision: int = 0
    is_paused: bool = False
    retired_ms: int = 0
    runs: tuple[tuple[int, bytes], ...] = ()
    backlog: int = 0

    @property
    def status(self) -> str:
        return "retired" if self.retired_ms else "paused" if self.is_paused else "active"


def decode_schedule_spec(row: object) -> ScheduleSpec:
    return cast(ScheduleSpec, schema_of(ScheduleSpec).read(row))


def run_size(spec: ScheduleSpec) -> int:
    """Return how many tasks, chains and groups one run of a schedule adds."""
    return len(spec.workflow) or 1


def not_found(name: str) -> ScheduleNotFound:
    return ScheduleNotFound(f"no schedule is named {name!r}")


def declared_in_code(name: str) -> BadRequest:
    return BadRequest(f"schedule {name!r} is declared in code; change or remove its decorator, or pause it")


def set_at_run_time() -> BadRequest:
    return BadRequest(
        "a schedule of this name was created at run time and is kept; delete it or rename the task"
    )


class ScheduleTable:
    """All schedules by name.

    visible: the names of those that are not retired. counts: by status.
    changed: the names that changed, until the engine clears it.
    """

    def __init__(self) -> None:
        self.records: dict[str, Schedule] = {}
        self.visible: SortedSet[str] = SortedSet()
        self.counts: Counter[str] = Counter()
        self.changed: dict[str, None] = {}
        self._nodes = 0

    def handlers(self) -> CommandHandlers:
        return {
            PutSchedule: self._put,
            CompleteSchedule: self._complete,
            FireSchedule: self._fire,
            SetSchedulePause: self._set_pause,
            RunSchedule: self._run,
            RetireSchedule: self._retire,
            RemoveSchedule: self._remove,
        }

    def find(self, name: str) -> Schedule | None:
        """Return the schedule unless it is retired."""
        found = self.records.get(name)
        return None if found is None or found.retired_ms else found

    def restore(self, row: Any) -> None:
        found = Schedule(decode_schedule_spec(row[0]), *row[1:])
        self._set(found.spec.name, found._replace(runs=tuple((run[0], run[1]) for run in found.runs)))

    def digest(self) -> str:
        """A hash of all schedules, or an empty string if there are none."""
        rows = sorted(self.records.items())
        return blake2b(repr(rows).encode(), digest_size=16).hexdigest() if rows else ""

    def _put(self, state: MachineState, command: PutSchedule) -> Done | BadRequest:
        spec, is_declared = command
        replaced = self.records.get(spec.name)
        added = run_size(spec) - (0 if replaced is None else run_size(replaced.spec))
        if added > 0 and self._nodes + added > SCHEDULES_MAX:
            return BadRequest(
                f"the limit is {SCHEDULES_MAX:,} schedules, counting each node of a workflow; delete some"
            )
        old = self.records.get(spec.name) if is_declared else self.find(spec.name)
        if old is None:
            old = Schedule(spec, is_declared, state.clock_ms)
        elif old.is_declared and not is_declared:
            return declared_in_code(spec.name)
        elif is_declared and not old.is_declared and state.version >= KEPT_RUN_TIME_SCHEDULE_VERSION:
            return set_at_run_time()
        elif (old.spec.cron, old.spec.tz, old.spec.every_ms) != (spec.cron, spec.tz, spec.every_ms):
            old = old._replace(cursor_ms=state.clock_ms)
        self._save(state, old._replace(spec=spec, is_declared=is_declared, retired_ms=0))
        return Done()

    def _complete(self, state: MachineState, command: CompleteSchedule) -> Done:
        schedule = self.find(command.old.name)
        if schedule is not None and schedule.spec == command.old:
            self._save(state, schedule._replace(spec=command.new))
        return Done()

    def _fire(self, state: MachineState, command: FireSchedule) -> Changed:
        schedule = self.records.get(command.name)
        if schedule is None or schedule.revision != command.revision:
            return Changed(0, 0, 0)
        submitted = 0
        for due_ms, task_id, expires_at_ms in command.runs:
            if _admits_run(state, schedule) and isinstance(
                run := _submit(state, schedule.spec, task_id, due_ms, expires_at_ms), TaskRef
            ):
                schedule = _with_run(state, schedule, due_ms, run.task_id)
                submitted += 1
        self._save(state, schedule._replace(cursor_ms=command.cursor_ms))
        return Changed(submitted, len(command.runs) - submitted, 0)

    def _set_pause(self, state: MachineState, command: SetSchedulePause) -> Done | ScheduleNotFound:
        schedule = self.find(command.name)
        if schedule is None:
            return not_found(command.name)
        if schedule.is_paused != command.paused:
            self._save(state, schedule._replace(is_paused=command.paused, cursor_ms=state.clock_ms))
        return Done()

    def _run(self, state: MachineState, command: RunSchedule) -> TaskRef | TqError:
        schedule = self.find(command.name)
        if schedule is None:
            return not_found(command.name)
        spec, is_resend = schedule.spec, exists(state, command.task_id)
        expires_at_ms = spec.expires_ms and state.clock_ms + spec.expires_ms
        run = _submit(state, spec, command.task_id, 0, expires_at_ms)
        if isinstance(run, TaskRef) and not is_resend:
            self._save(state, _with_run(state, schedule, state.clock_ms, run.task_id))
        return run

    def _retire(self, state: MachineState, command: RetireSchedule) -> Done:
        schedule = self.find(command.name)
        if schedule is not None and schedule.is_declared:
            self._save(state, schedule._replace(retired_ms=state.clock_ms))
        return Done()

    def _remove(self, state: MachineState, command: RemoveSchedule) -> ScheduleDeleted:
        schedule = self.records.get(command.name)
        if schedule is None or command.revision not in (0, schedule.revision):
            return ScheduleDeleted(existed=False)
        self._set(command.name, None)
        self.changed[command.name] = None
        state.write(Table.META, SCHEDULE_PREFIX + command.name, None)
        return ScheduleDeleted(existed=not schedule.retired_ms)

    def _save(self, state: MachineState, schedule: Schedule) -> None:
        name = schedule.spec.name
        schedule = schedule._replace(revision=state.index)
        self._set(name, schedule)
        self.changed[name] = None
        state.write(Table.META, SCHEDULE_PREFIX + name, as_of_version(schedule, state.version))

    def _set(self, name: str, schedule: Schedule | None) -> None:
        if (old := self.records.get(name)) is not None:
            self.counts[old.status] -= 1
            self._nodes -= run_size(old.spec)
        if schedule is None:
            del self.records[name]
        else:
            self.records[name] = schedule
            self.counts[schedule.status] += 1
            self._nodes += run_size(schedule.spec)
        if self.find(name) is None:
            self.visible.discard(name)
        else:
            self.visible.add(name)


def _backlog(state: MachineState, schedule: Schedule) -> int:
    """Return how many of a schedule's runs have not started. It is 0 once the latest run has."""
    task = state.live_tasks.get(schedule.runs[0][1]) if schedule.runs else None
    if schedule.spec.workflow and task is not None and is_run(state, task):
        return 0 if has_started(state, task) else schedule.backlog
    return schedule.backlog if task is not None and task.state == PENDING and not task.attempts else 0


def _admits_run(state: MachineState, schedule: Schedule) -> bool:
    spec = schedule.spec
    if spec.overlap == "skip" and any(task_id in state.live_tasks for _, task_id in schedule.runs):
        return False
    return _backlog(state, schedule) < (1 if spec.missed == "once" else SCHEDULE_BACKLOG_MAX)


def _with_run(state: MachineState, schedule: Schedule, due_ms: int, task_id: bytes) -> Schedule:
    runs = ((due_ms, task_id), *schedule.runs[: RECENT_RUNS - 1])
    return schedule._replace(runs=runs, backlog=_backlog(state, schedule) + 1)


def _submit(
    state: MachineState, spec: ScheduleSpec, run_id: bytes, due_ms: int, expires_at_ms: int
) -> TaskRef | TqError:
    """Add a run. `due_ms` is 0 for one that was triggered by hand.

    A run that a worker has already submitted, or whose unique key is held, is the existing task.
    """
    dated = partial(with_entries, entries=due_time_entry(due_ms or state.clock_ms))
    if spec.workflow:
        return add_run(state, spec.workflow, run_id, expires_at_ms, dated)
    task = spec.task._replace(task_id=run_id, schedule_at_ms=due_ms, expires_at_ms=expires_at_ms)
    reply = submit_tasks(
        state, SubmitTasks((dated(task) if state.version >= RUN_DUE_TIME_VERSION else task,))
    )
    if isinstance(reply, BadRequest):
        return reply
    return TaskRef(reply.existing[0].task_id if reply.existing else run_id, reply.states[0])
