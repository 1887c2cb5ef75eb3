"""Handles the requests about schedules, and connects their components to the engine's life cycle."""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.limits.depth_limits import DepthLimits
from tq.broker.engine.limits.headroom import Headroom
from tq.broker.engine.schedules.change_log import ChangeLog
from tq.broker.engine.schedules.declarations import Declarations
from tq.broker.engine.schedules.firing import ScheduleTimers
from tq.broker.engine.schedules.planning import next_due_ms, run_bytes, run_counts
from tq.broker.machine.commands import (
    PutSchedule,
    RemoveSchedule,
    RunSchedule,
    SetSchedulePause,
)
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.machine import Machine
from tq.broker.machine.schedules import Schedule, declared_in_code, not_found, run_size
from tq.broker.metrics.samples import ScheduleSamples
from tq.errors import BadRequest, TqError
from tq.messages import (
    DeclareSchedules,
    DeleteSchedule,
    ListSchedules,
    PauseSchedule,
    Reply,
    SchedulePage,
    ScheduleRun,
    ScheduleSpec,
    ScheduleView,
    SetSchedule,
    TriggerSchedule,
)
from tq.schedules.rules import check_schedule
from tq.schedules.templates import outline
from tq.telemetry.logs import Logger


class ScheduleService(Component):
    def __init__(
        self,
        loop: AbstractEventLoop,
        machine: Machine,
        proposer: Proposer,
        now_ms: Callable[[], int],
        limits: DepthLimits,
        headroom: Headroom,
        is_disk_low: Callable[[], bool],
        log: Logger,
        expects_workers: Callable[[], bool],
    ) -> None:
        self._state = machine.state
        self._table = machine.schedules
        self._proposer = proposer
        self._limits = limits
        self._timers = ScheduleTimers(loop, self._table, proposer, now_ms, limits, headroom, is_disk_low)
        self._changes = ChangeLog(now_ms, log)
        self._declarations = Declarations(
            machine, proposer, now_ms, self._check, self._changes, expects_workers
        )
        self.catch_up = self._timers.catch_up

    def handlers(self) -> HandlerTable:
        return {
            SetSchedule: self._set,
            DeclareSchedules: self._declare,
            ListSchedules: self._list,
            PauseSchedule: self._pause,
            TriggerSchedule: self._trigger,
            DeleteSchedule: self._delete,
        }

    def on_elected(self) -> None:
        self._declarations.clear()
        self._timers.set_active(True)

    def on_step_down(self) -> None:
        self._declarations.clear()
        self._timers.set_active(False)

    def sweep(self) -> None:
        self._declarations.sweep()
        self._changes.sweep()

    def stop(self) -> None:
        self._timers.stop()

    def on_applied(self, outcome: ApplyResult) -> None:
        if changed := self._table.changed:
            self._timers.add(changed)
            changed.clear()

    def measures(self) -> ScheduleSamples:
        return ScheduleSamples(
            {state: self._table.counts[state] for state in ("active", "paused", "retired")},
            self._timers.submitted,
            self._timers.skipped,
        )

    def _check(self, spec: ScheduleSpec) -> ScheduleSpec:
        """Return the schedule to store. Raises BadRequest or PayloadTooLarge."""
        spec = check_schedule(spec)
        for queue, count in run_counts(spec).items():
            if count > self._limits.limit(queue):
                raise self._limits.too_large_error(queue, count, "a workflow")
        return spec

    def _set(self, peer: Peer, request: SetSchedule, on_reply: ReplyCallback) -> None:
        try:
            spec = self._check(request.schedule)
        except TqError as error:
            on_reply(error)
            return
        old = self._table.find(spec.name)

        def on_stored(reply: Reply | TqError) -> None:
            if old is not None and not isinstance(reply, TqError):
                self._changes.replaced(old.spec, spec, "a client")
            self._show(spec.name, on_reply, reply)

        self._proposer.add(PutSchedule(spec, is_declared=False), on_stored, size=run_bytes(spec))

    def _declare(self, peer: Peer, request: DeclareSchedules, on_reply: ReplyCallback) -> None:
        self._declarations.declare(request, on_reply)

    def _pause(self, peer: Peer, request: PauseSchedule, on_reply: ReplyCallback) -> None:
        self._proposer.add(SetSchedulePause(*request), partial(self._show, request.name, on_reply))

    def _trigger(self, peer: Peer, request: TriggerSchedule, on_reply: ReplyCallback) -> None:
        schedule = self._table.find(request.name)
        if schedule is None or self._task_state(request.task_id):
            self._proposer.add(RunSchedule(*request), on_reply)
        elif refusal := self._limits.refuse(counts := run_counts(spec := schedule.spec), "a workflow"):
            on_reply(refusal)
        else:
            on_added = self._limits.reserve_until(counts, on_reply)
            self._proposer.add(RunSchedule(*request), on_added, tasks=run_size(spec), size=run_bytes(spec))

    def _delete(self, peer: Peer, request: DeleteSchedule, on_reply: ReplyCallback) -> None:
        if self._declarations.is_declared(request.name):
            on_reply(declared_in_code(request.name))
        else:
            self._proposer.add(RemoveSchedule(request.name), on_reply)

    def _list(self, peer: Peer, request: ListSchedules, on_reply: ReplyCallback) -> None:
        table = self._table
        names = table.visible.page(request.start, request.limit + 1)
        next_start = names.pop() if len(names) > request.limit else ""
        views = tuple(self._view(table.records[name]) for name in names)
        on_reply(SchedulePage(views, len(table.records) - table.counts["retired"], next_start))

    def _show(self, name: str, on_reply: ReplyCallback, reply: Reply | TqError) -> None:
        if isinstance(reply, TqError):
            on_reply(reply)
        else:
            schedule = self._table.find(name)
            on_reply(not_found(name) if schedule is None else self._view(schedule))

    def _view(self, schedule: Schedule) -> ScheduleView:
        spec, next_run_ms = schedule.spec, 0
        if not schedule.is_paused:
            with suppress(BadRequest):  # the timers log it
                next_run_ms = next_due_ms(schedule)
        return ScheduleView(
            name=spec.name,
            task_type=spec.task.task_type,
            queue=spec.task.queue,
            cron=spec.cron,
            tz=spec.tz,
            every_ms=spec.every_ms,
            overlap=spec.overlap,
            missed=spec.missed,
            paused=schedule.is_paused,
            declared=schedule.is_declared,
            next_run_ms=next_run_ms,
            runs=tuple(ScheduleRun(run, due_ms, self._task_state(run)) for due_ms, run in schedule.runs),
            workflow=outline(spec.workflow),
        )

    def _task_state(self, task_id: bytes) -> int:
        task = self._state.live_tasks.get(task_id) or self._state.archive.get(task_id)
        return 0 if task is None else task.state
