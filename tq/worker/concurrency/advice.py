"""Notices when a worker is held back by a fixed concurrency, or by having only one process."""

import asyncio
import time
from collections.abc import Callable, Sequence

from tq.messages import Delivery
from tq.model.task import Limit
from tq.telemetry.logs import get_logger
from tq.worker.concurrency.resources import has_busy_children
from tq.worker.slots.scheduler import SlotScheduler

log = get_logger("worker")

WINDOW_S = 2.0
BUSY_SHARE_MIN = 0.75
IDLE_CORES_MAX = 0.3
BUSY_CORES_MIN, BUSY_CORES_MAX = 0.8, 1.3
"""The range of CPU use, in cores, in which a process counts as bound by the GIL.

Above it, the tasks must be releasing the GIL.
"""
_AUTO_REMEDY = "a higher --concurrency, or none"


class ConcurrencyAdvisor:
    """Advises once in the log to raise the concurrency or add processes, if tasks are waiting.

    The broker is told too, through `needs_slots`.
    """

    def __init__(
        self,
        scheduler: SlotScheduler,
        slots: int | None,
        on_change: Callable[[], None],
        *,
        has_unused_cores: bool,
    ) -> None:
        """Prepare to advise.

        slots: the fixed concurrency, or None to give no advice on it. on_change: called when `needs_slots`
        has changed.
        """
        self._may_advise_processes = has_unused_cores
        self.needs_slots = False
        self._has_seen_backlog = False
        self._scheduler = scheduler
        self._slots = slots
        self._on_change = on_change
        self._has_logged = False

    def record_backlog(self, deliveries: Sequence[Delivery]) -> None:
        """Record that tasks had to wait. One with a concurrency limit may have waited for that instead."""
        if not self._has_seen_backlog:
            self._has_seen_backlog = any(not each.limits & Limit.CONCURRENCY for each in deliveries)

    async def run(self) -> None:
        pools = self._scheduler.pools
        while True:
            busy_s, cpu_s, began_s = self._scheduler.busy_s(), time.process_time(), time.monotonic()
            await asyncio.sleep(WINDOW_S)
            seconds = time.monotonic() - began_s
            cores = (time.process_time() - cpu_s) / seconds
            busy_slots = (self._scheduler.busy_s() - busy_s) / seconds
            is_full = self._slots is not None and busy_slots >= BUSY_SHARE_MIN * self._slots
            needs_slots = (
                is_full and cores < IDLE_CORES_MAX and not await asyncio.to_thread(has_busy_children)
            )
            if (
                self._may_advise_processes
                and self._has_seen_backlog
                and BUSY_CORES_MIN <= cores <= BUSY_CORES_MAX
            ):
                self._may_advise_processes = False
                log.warning(
                    "one_core_full",
                    "tasks are waiting while this worker uses a whole core, which is all that one Python"
                    " process can; if they share no state in memory, start it with --processes auto",
                )
            if needs_slots and self._has_seen_backlog and not self._has_logged:
                self._has_logged = True
                self._log(uses_processes=bool(pools["process"].running))
            self._has_seen_backlog = False
            if needs_slots != self.needs_slots:
                self.needs_slots = needs_slots
                self._on_change()

    def _log(self, *, uses_processes: bool) -> None:
        remedy = "a higher --concurrency" if uses_processes else _AUTO_REMEDY
        log.warning(
            "slots_full",
            f"tasks are waiting for this worker's {self._slots} slots while its CPU is idle; "
            f"to run more at once, start it with {remedy}",
            slots=self._slots,
        )
