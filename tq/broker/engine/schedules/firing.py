"""Proposes the runs of schedules when they are due. Leader only."""

from asyncio import AbstractEventLoop, Event
from collections.abc import Callable, Iterable
from functools import partial
from heapq import heapify, heappop, heappush

from tq.broker.backend import ReplyCallback
from tq.broker.engine.commit.proposer import Proposer, ignore_reply
from tq.broker.engine.limits.depth_limits import Counts, DepthLimits
from tq.broker.engine.limits.headroom import Claim, Headroom, tenant_of
from tq.broker.engine.schedules.planning import next_due_ms, plan_runs, run_bytes, run_counts
from tq.broker.engine.ticker import Ticker
from tq.broker.machine.commands import FireSchedule, RemoveSchedule
from tq.broker.machine.schedules import Schedule, ScheduleTable, run_size
from tq.errors import BadRequest, TqError
from tq.messages import Changed, Reply
from tq.telemetry.logs import get_logger

STEPS_MAX = 200
"""The most scheduled tasks that are planned per event loop iteration."""
RETRY_MS = 1_000
UNREADABLE_RETRY_MS = 60_000
RETIRED_MS = 7 * 86_400_000
"""How long a retired schedule is kept, in case its workers are only stopped."""

_log = get_logger("broker")
type _Timer = tuple[int, str, int]
"""A schedule's timer, as (the earliest time at which it may have work, its name, its revision)."""


class ScheduleTimers:
    """A heap with one current timer per schedule, so that schedules cost nothing until they are due.

    A timer starts at the schedule's cursor and moves to the due time when it is first popped. A new leader
    thus evaluates the cron expressions in small steps.
    """

    def __init__(
        self,
        loop: AbstractEventLoop,
        table: ScheduleTable,
        proposer: Proposer,
        now_ms: Callable[[], int],
        limits: DepthLimits,
        headroom: Headroom,
        is_disk_low: Callable[[], bool],
    ) -> None:
        """Start without timers.

        Runs are postponed while their queue or the broker is full, or disk space is below the reserve.
        """
        self._records = table.records
        self._proposer = proposer
        self._now_ms = now_ms
        self._limits = limits
        self._headroom = headroom
        self._in_headroom: dict[str, ReplyCallback] = {}
        """For each schedule whose run was admitted to a full broker, the callback that gets the run's
        reply.
        """
        self._is_disk_low = is_disk_low
        self._heap: list[_Timer] = []
        self._is_active = False
        self._ticker = Ticker(loop, next_due_ms=self._next_ms, now_ms=now_ms, tick=self._fire_due)
        self.submitted = self.skipped = 0

    def add(self, names: Iterable[str]) -> None:
        """Set the timers of new or changed schedules."""
        if not self._is_active:
            return
        for name in names:
            schedule = self._records.get(name)
            if schedule is not None and (schedule.retired_ms or not schedule.is_paused):
                at_ms = schedule.retired_ms + RETIRED_MS if schedule.retired_ms else schedule.cursor_ms
                heappush(self._heap, (at_ms, name, schedule.revision))
        if len(self._heap) > 2 * len(self._records):
            self._heap = [timer for timer in self._heap if self._schedule_of(timer)]
            heapify(self._heap)
        if self._heap:
            self._ticker.reschedule()

    def set_active(self, is_active: bool) -> None:
        """Set or drop all timers, when this node is elected or steps down."""
        self._is_active, self._heap = is_active, []
        self.add(self._records)

    def stop(self) -> None:
        self._ticker.stop()

    async def catch_up(self) -> None:
        """Fire everything that is due now. For use with a manual clock."""
        while self._heap and self._heap[0][0] <= self._now_ms():
            done = Event()
            self._fire_due(done.set)
            await done.wait()

    def _next_ms(self) -> int | None:
        return self._heap[0][0] if self._heap else None

    def _schedule_of(self, timer: _Timer) -> Schedule | None:
        schedule = self._records.get(timer[1])
        return schedule if schedule is not None and schedule.revision == timer[2] else None

    def _fire_due(self, done: Callable[[], None]) -> None:
        now_ms, steps = self._now_ms(), 0
        commands: dict[str, FireSchedule | RemoveSchedule] = {}
        reserved: dict[str, Counts] = {}
        sizes: dict[str, tuple[int, int]] = {}
        while self._heap and self._heap[0][0] <= now_ms and steps < STEPS_MAX:
            schedule = self._schedule_of(heappop(self._heap))
            command = None if schedule is None else self._plan(schedule, now_ms)
            if schedule is None or command is None or command.name in commands:
                steps += 1
                continue
            spec, runs = schedule.spec, len(command.runs) if isinstance(command, FireSchedule) else 0
            commands[spec.name] = command
            sizes[spec.name] = max(1, runs * run_size(spec)), runs * run_bytes(spec)
            steps += sizes[spec.name][0]
            reserved[spec.name] = run_counts(spec, runs)
            self._limits.reserve(reserved[spec.name])

        def on_applied(name: str, reply: Reply | TqError) -> None:
            command = commands.pop(name)
            self._limits.release(reserved.pop(name))
            self._in_headroom.pop(name, ignore_reply)(reply)
            if isinstance(reply, Changed):
                self.submitted += reply.done
                self.skipped += reply.skipped
            elif isinstance(reply, TqError) and self._is_active:
                heappush(self._heap, (self._now_ms() + RETRY_MS, name, command.revision))
            if not commands:
                done()

        if not commands:
            done()
        for name, command in list(commands.items()):
            tasks, size = sizes[name]
            self._proposer.add(command, partial(on_applied, name), tasks=tasks, size=size)

    def _plan(self, schedule: Schedule, now_ms: int) -> FireSchedule | RemoveSchedule | None:
        """Return the command that fires or removes a schedule or, if nothing is due yet, set its timer
        again.
        """
        name = schedule.spec.name
        if schedule.retired_ms:
            return RemoveSchedule(name, schedule.revision)
        try:
            at_ms = next_due_ms(schedule)
        except BadRequest as error:
            _log.error("schedule_failed", f"this node cannot fire a schedule: {error.text}", schedule=name)
            at_ms = now_ms + UNREADABLE_RETRY_MS
        if at_ms <= now_ms:
            if not self._is_disk_low() and (command := self._admit(schedule, at_ms, now_ms)):
                return command
            at_ms = now_ms + RETRY_MS
        heappush(self._heap, (at_ms, name, schedule.revision))
        return None

    def _admit(self, schedule: Schedule, first_ms: int, now_ms: int) -> FireSchedule | None:
        """Plan as many of a schedule's due runs as the limits allow.

        A full broker takes one at a time, if any.
        """
        spec, counts = schedule.spec, run_counts(schedule.spec)
        refusal = self._limits.refuse(counts)
        if refusal is None:
            room = min(self._limits.room(queue) // count for queue, count in counts.items())
            return plan_runs(schedule, first_ms, now_ms, room)
        command = plan_runs(schedule, first_ms, now_ms, 1)
        claim = Claim(tenant_of([node.task for node in spec.workflow] or [spec.task]), run_size(spec))
        claims = {run_id: claim for _, run_id, _ in command.runs}
        admitted = self._headroom.admit(refusal, counts, claims, ignore_reply)
        if isinstance(admitted, TqError):
            return None
        self._in_headroom.setdefault(spec.name, admitted)
        return command
