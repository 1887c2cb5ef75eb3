"""Submits the next run of every periodic task.

- Every worker submits the run, with an id derived from its type, queue and due time. The broker deduplicates
  them, so no scheduler process is needed.
- If no worker is up at the due time, the run stays queued until one starts. Later missed runs are skipped.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from tq import ids
from tq.app.definition import Definition
from tq.app.serialization import pack_arguments
from tq.client.task import Task
from tq.clock import Clock
from tq.errors import TqError
from tq.telemetry.logs import get_logger

if TYPE_CHECKING:
    from tq.app.cron import Cron
    from tq.client.aio import AsyncClient

log = get_logger("worker")

LEAD_MS = 15_000
"""The following run is submitted this long before a due time, so that stopping at that time leaves no gap."""
SLEEP_S_MAX = 30.0
"""Longest sleep between checks, because the wall clock may be adjusted."""
JITTER_S = 5.0
"""Spreads out the submissions of different workers."""
RETRY_S = 5.0
_NO_ARGUMENTS = pack_arguments((), {}, of="a periodic task")
_RUNS = uuid.UUID("6f1d9a3e-6c0b-5d0e-9a53-3f5a5b1c7e42")


class PeriodicTask:
    """`submitted_until_ms` is the due time of the last submitted run, or 0 if unknown."""

    def __init__(self, definition: Definition, cron: Cron) -> None:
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
        self, definitions: Iterable[Definition], connect: Callable[[], AsyncClient], clock: Clock
    ) -> None:
        """Definitions without `cron` are ignored. `connect` creates a client for each submission."""
        self._entries = [PeriodicTask(each, each.cron) for each in definitions if each.cron is not None]
        self._connect = connect
        self._clock = clock
        self._checked_ms = 0
        self.errors = 0
        self._last_error_code = ""

    async def run(self, rng: random.Random) -> None:
        """Submit runs until cancelled."""
        while True:
            wait_s = await self.submit_due()
            await asyncio.sleep(min(wait_s, SLEEP_S_MAX) + rng.uniform(0, JITTER_S))

    async def submit_due(self) -> float:
        """Submit missing runs and return the seconds until the next call is needed."""
        now_ms = self._clock.now_ms()
        if now_ms < self._checked_ms:
            for entry in self._entries:  # the clock was set back
                entry.submitted_until_ms = 0
        self._checked_ms = now_ms
        missing = [(entry, due_ms) for entry in self._entries for due_ms in entry.missing(now_ms)]
        if missing:
            try:
                async with self._connect() as client:
                    tasks = [self._task(entry, due_ms) for entry, due_ms in missing]
                    await client.submit_tasks(tasks, call_timeout=RETRY_S)
            except TqError as error:
                self.errors += 1
                if error.code != self._last_error_code:
                    self._last_error_code = error.code
                    text = f"cannot submit periodic tasks: {error.text}"
                    log.warning("timetable", text, code=error.code)
                return RETRY_S
            for entry, due_ms in missing:
                entry.submitted_until_ms = due_ms
        self._last_error_code = ""
        return max((min(entry.submitted_until_ms for entry in self._entries) - LEAD_MS - now_ms) / 1000, 0)

    def _task(self, entry: PeriodicTask, due_ms: int) -> Task:
        definition = entry.definition
        options = definition.options.at(due_ms).merged({"metadata": {"cron": str(entry.cron)}})
        run_id = ids.to_text(uuid.uuid5(_RUNS, f"{definition.name} {options.queue} {due_ms}").bytes)
        return options.task(definition.name, _NO_ARGUMENTS, new_id=run_id, clock=self._clock)
