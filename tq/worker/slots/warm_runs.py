"""Lends spare slots to runs that wait, and takes them back.

Warm runs never keep the last free slot of the worker or of their executor. So the broker always sees room,
and needs no rule for them. When a task takes that slot, the run that has waited longest gives way.
"""

import asyncio
from contextlib import suppress

from tq.app.running import RunningTask
from tq.clock import Clock
from tq.messages import HoldWait
from tq.worker.link.worker_session import WorkerSession
from tq.worker.slots.scheduler import SlotScheduler

WARM_EXECUTORS = ("async", "thread")
RENEWAL_MS = 300_000
"""One extension of a lease covers all the waits that begin within this time."""
DETECTION_HEARTBEATS, DETECTION_SLACK_MS = 3, 60_000
"""Bound the time in which the broker notices a lost worker, even after an election in a large fleet."""
LEAVING_MS_MAX = 1_000
"""If a run that gives way takes longer to end, as in a slow `finally` block, another gives way too."""
OVERDUE_MS = 1_000
"""A hold is ended this long after its duration, because a new leader counts from the resent request."""


class WarmRuns:
    """The warm runs of one worker. Its methods run on the main loop, unless they say otherwise."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, clock: Clock, scheduler: SlotScheduler, session: WorkerSession
    ) -> None:
        self.holds: dict[WarmRun, HoldWait] = {}
        """Those in progress, oldest first. The handlers add and remove them."""
        self.leaving: dict[WarmRun, int] = {}
        """When each was told to give way, until it has ended or has got its outcome after all."""
        self.loop = loop
        self.session = session
        self._clock = clock
        self._scheduler = scheduler
        self._is_closed = False

    @property
    def lease_spare_ms(self) -> int:
        """How long a lease outlasts its wait, so that a lost worker does not cause a timeout."""
        heartbeats_ms = DETECTION_HEARTBEATS * self.session.identity.heartbeat_ms
        return heartbeats_ms + self.session.connection.grace_ms + DETECTION_SLACK_MS

    def may_keep(self, executor: str) -> bool:
        """Whether the runs of this executor may keep their slots while they wait. Thread-safe."""
        if self._is_closed:
            return False
        return self._scheduler.has_spare_slot(executor, [run.executor for run in list(self.leaving)])

    def make_room(self) -> None:
        """Call when a slot has been taken."""
        full = [executor for executor in WARM_EXECUTORS if not self.may_keep(executor)]
        for run in list(self.holds) if full else ():
            if run.executor in full and not run.is_hold_ending:
                self.leaving[run] = self._clock.monotonic_ms()
                self.end_hold(run)
                full = [executor for executor in full if not self.may_keep(executor)]

    def end_hold(self, run: WarmRun) -> None:
        if (hold := self.holds.get(run)) is not None:
            run.ending_hold = hold
            self.session.send(hold._replace(wait_ms=0))

    def sweep(self, now_ms: int) -> None:
        """Repeat the requests that end holds, because they use another connection and can arrive first."""
        for run, since_ms in self.leaving.copy().items():
            if now_ms - since_ms > LEAVING_MS_MAX:
                self.leaving.pop(run, None)
        for run in list(self.holds):
            if run.is_hold_ending or now_ms - run.began_ms > run.duration_ms + OVERDUE_MS:
                self.end_hold(run)
        if self.holds:
            self.make_room()

    def close(self) -> None:
        """End all warm waits, and allow no more."""
        self._is_closed = True
        self.make_room()


class WarmRun:
    """Implements `Warmth` for one attempt."""

    def __init__(self, runs: WarmRuns, context: RunningTask, executor: str, duration_ms: int) -> None:
        self.executor = executor
        self.duration_ms = duration_ms
        self.is_waiting = False
        self.began_ms = 0
        """When its latest warm wait began."""
        self.waited_ms = 0
        """The total of those that have ended."""
        self.ending_hold: HoldWait | None = None
        """The latest that the broker was asked to end."""
        self._runs = runs
        self._context = context
        self._timeout_ms = self._deadline_ms = self._renewal_ms = 0

    @property
    def is_hold_ending(self) -> bool:
        return self.ending_hold is self._runs.holds.get(self)

    def begin(self, hold: HoldWait) -> bool:
        runs, context = self._runs, self._context
        runs.leaving.pop(self, None)
        if context.suspension is not None or context.cancelled or not runs.may_keep(self.executor):
            return False
        self.is_waiting = True
        self.began_ms = now_ms = context.clock.monotonic_ms()
        # What is left of an extension is kept, because a replay would call `ctx.extend` again.
        self._timeout_ms = max(context.delivery.timeout_ms, context.deadline_ms - now_ms)
        has_lease_changed = context.deadline_ms != self._deadline_ms
        if has_lease_changed or now_ms >= self._renewal_ms:
            self._renewal_ms = now_ms + RENEWAL_MS
            lease_ms = RENEWAL_MS + self.duration_ms + runs.lease_spare_ms + self._timeout_ms
            runs.session.heartbeats.request_extension(context.delivery, lease_ms)
        context.deadline_ms = now_ms + self.duration_ms + self._timeout_ms
        runs.holds[self] = hold
        return True

    def end(self, *, has_outcome: bool) -> None:
        self._runs.holds.pop(self, None)
        if has_outcome:
            self._runs.leaving.pop(self, None)
        self._restart_timeout()

    def interrupt(self) -> None:
        if self in self._runs.holds and self.is_waiting:
            self._restart_timeout()  # now, because the branch may extend it before the hold has ended
            with suppress(RuntimeError):  # the worker has stopped
                self._runs.loop.call_soon_threadsafe(self._runs.end_hold, self)

    def close(self) -> None:
        """Call when the attempt has ended, even if its handler still runs."""
        self.end(has_outcome=False)
        self._runs.leaving.pop(self, None)
        self._context.warmth = None

    def _restart_timeout(self) -> None:
        if self.is_waiting:
            now_ms = self._context.clock.monotonic_ms()
            self.waited_ms += now_ms - self.began_ms
            self._context.deadline_ms = self._deadline_ms = now_ms + self._timeout_ms
            self.is_waiting = False
