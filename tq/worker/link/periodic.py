"""Declares the worker's periodic tasks to the broker, which fires them.

If the broker rejects one, every worker submits its next run, with an id derived from its type, queue and
due time, and the broker deduplicates them. The run stays queued until a worker takes it, later missed runs
are skipped, and `overlap` and `missed` have no effect. Only a broker runs a scheduled chain or group.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from tq.app.schedules import declared_spec, periodic_task
from tq.app.tasks.definition import Definition
from tq.client.task import Task
from tq.clock import Clock
from tq.errors import BadRequest, PayloadTooLarge, TqError, Unsupported
from tq.messages import Declared, DeclareSchedules, ScheduleSpec
from tq.model.metadata import due_time_entry
from tq.schedules.rules import declared_run_id
from tq.telemetry.logs import get_logger

if TYPE_CHECKING:
    from tq.client.aio.client import AsyncClient
    from tq.schedules.timing import Cron, Interval

log = get_logger("worker")

LEAD_MS = 15_000
"""How long before a due time the following run is submitted, so that stopping then leaves no gap."""
SLEEP_S_MAX = 30.0
"""Longest sleep between checks, because the wall clock may be adjusted."""
JITTER_S = 5.0
"""The longest random delay, which spreads out the submissions of different workers."""
RETRY_S = 5.0


class PeriodicTask:
    """A task that this worker declares to run at intervals.

    `submitted_until_ms` is the due time of the last submitted run, or 0 if unknown.
    """

    def __init__(self, definition: Definition, cron: Cron | Interval) -> None:
        self.definition = definition
        self.cron = cron
        self.submitted_until_ms = 0

    def missing(self, now_ms: int) -> list[int]:
        """Return the due times that should be submitted now."""
        found = [self.submitted_until_ms or now_ms]
        while found[-1] <= now_ms + LEAD_MS:
            due_ms = self.cron.after(found[-1])
            # Of several missed runs, submit only the latest.
            found.append(max(due_ms, self.cron.latest(now_ms)) if due_ms <= now_ms else due_ms)
        return found[1:]


class PeriodicSubmitter:
    def __init__(
        self,
        definitions: Iterable[Definition],
        connect: Callable[[], AsyncClient],
        clock: Clock,
        workflows: Iterable[ScheduleSpec] = (),
    ) -> None:
        """Prepare to submit runs.

        Definitions without `cron` are ignored. `connect` creates a client for each submission.
        """
        self._entries = [PeriodicTask(each, each.cron) for each in definitions if each.cron is not None]
        self._connect = connect
        self._clock = clock
        self._checked_ms = 0
        self.errors = 0
        self._last_error_code = ""
        self._started_ms = clock.now_ms()
        self._specs = {spec.name: spec for spec in workflows}
        self._fired_by_broker: set[str] = set()
        self._rejected: set[str] = set()
        for entry in self._entries:
            try:
                self._specs[entry.definition.name] = declared_spec(entry.definition)
            except BadRequest as error:
                text = f"workers submit the runs of {entry.definition.name}, because a broker cannot"
                log.warning("schedule_fallback", f"{text}: {error.text}")

    async def run(self, rng: random.Random, session_id: bytes, registered: asyncio.Event) -> None:
        """Declare the schedules each time `registered` is set, and submit other runs, until cancelled."""
        await registered.wait()
        is_declared = False
        while True:
            if registered.is_set() or not is_declared:
                registered.clear()
                is_declared = await self.declare(session_id)
            wait_s = min(await self.submit_due(), SLEEP_S_MAX if is_declared or self._rejected else RETRY_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s + rng.uniform(0, min(JITTER_S, wait_s))):
                    await registered.wait()

    async def declare(self, session_id: bytes) -> bool:
        """Declare the schedules, and return whether the broker accepted every one.

        `submit_due` takes over the rejected ones.
        """
        try:
            rejected = await self._send(session_id, list(self._specs.values()))
        except TqError as error:
            self._fired_by_broker = (
                self._specs.keys() - self._rejected
            )  # presumably, and its policies must hold
            self._report(error)
            return False
        self._log_fallback({name: reason for name, reason in rejected.items() if name not in self._rejected})
        self._rejected = set(rejected)
        self._fired_by_broker = self._specs.keys() - self._rejected
        return not rejected

    async def _send(self, session_id: bytes, specs: list[ScheduleSpec]) -> dict[str, str]:
        """Return the reason for each schedule that the broker rejects."""
        request = DeclareSchedules(session_id, self._started_ms, tuple(specs), allows_partial=True)
        try:
            async with self._connect() as client:
                reply = await client.call(request, call_timeout=RETRY_S)
        except (Unsupported, BadRequest, PayloadTooLarge) as error:
            return {spec.name: error.text for spec in specs}
        assert isinstance(reply, Declared)
        self._last_error_code = ""
        return dict(reply.rejected)

    def _log_fallback(self, reasons: dict[str, str]) -> None:
        for name in [name for name in reasons if self._specs[name].workflow]:
            log.error("schedule_rejected", f"the schedule {name!r} does not run: {reasons.pop(name)}")
        for reason in dict.fromkeys(reasons.values()):
            names = ", ".join(name for name, each in reasons.items() if each == reason)
            text = f"workers submit the runs of {names} themselves, without `overlap` and `missed`"
            log.warning("schedule_fallback", f"{text}: {reason}")

    async def submit_due(self) -> float:
        """Submit missing runs and return the seconds until the next call is needed."""
        now_ms = self._clock.now_ms()
        if now_ms < self._checked_ms:
            for entry in self._entries:  # the clock was set back
                entry.submitted_until_ms = 0
        self._checked_ms = now_ms
        entries = [each for each in self._entries if each.definition.name not in self._fired_by_broker]
        if not entries:
            return SLEEP_S_MAX
        missing = [(entry, due_ms) for entry in entries for due_ms in entry.missing(now_ms)]
        if missing:
            try:
                async with self._connect() as client:
                    tasks = [self._task(entry, due_ms) for entry, due_ms in missing]
                    await client.submit_tasks(tasks, call_timeout=RETRY_S)
            except TqError as error:
                self._report(error)
                return RETRY_S
            for entry, due_ms in missing:
                entry.submitted_until_ms = due_ms
        self._last_error_code = ""
        return max((min(entry.submitted_until_ms for entry in entries) - LEAD_MS - now_ms) / 1000, 0)

    def _report(self, error: TqError) -> None:
        self.errors += 1
        if error.code != self._last_error_code:
            self._last_error_code = error.code
            log.warning("timetable", f"cannot submit periodic tasks: {error.text}", code=error.code)

    def _task(self, entry: PeriodicTask, due_ms: int) -> Task:
        definition = entry.definition
        run_id = declared_run_id(definition.name, definition.options.queue, due_ms)
        options = definition.options.at(due_ms).merged({"metadata": due_time_entry(due_ms)})
        return periodic_task(definition, options, run_id)
