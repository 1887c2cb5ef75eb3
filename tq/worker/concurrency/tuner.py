"""Runs a controller for each executor, and turns their limits into the one capacity that the broker knows.

The broker leases tasks in its own order, whatever their executor. So the capacity is the sum of the limits of
the executors in use, and a task above its executor's limit waits in the worker. If that takes long, the
worker takes nothing more until that executor has room.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping

from tq.clock import Clock
from tq.telemetry.logs import get_logger
from tq.worker.attempt import RunningAttempt
from tq.worker.concurrency.resources import Resources
from tq.worker.executors.base import Executor
from tq.worker.executors.threads import ThreadExecutor
from tq.worker.slots.consumer import Consumer
from tq.worker.slots.controller import LONG_RUN_S, SlotController
from tq.worker.worker_options import SLOTS_MIN

log = get_logger("worker")

CEILINGS = {"thread": 32, "async": 500}
"""Nothing reveals a connection limit before it is hit, and each thread may hold a connection."""
POLL_S, IDLE_POLL_S = 0.02, 0.1
IN_USE_MS = 1_000
"""An executor counts towards the capacity for this long after it last had a task."""
OVERFLOW_MS = 250
"""A shorter wait for a slot does not lower the capacity."""
KNOWN_TYPE_ATTEMPTS_MIN = 16
_NOUNS = {"thread": "threads", "async": "coroutines"}


class _ExecutorEnvironment:
    """Implements `controller.Environment` for one executor."""

    def __init__(self, executor: str, consumer: Consumer, clock: Clock, resources: Resources) -> None:
        self._executor = executor
        self._clock = clock
        self._consumer = consumer
        self.has_room_to_grow = resources.has_room_to_grow
        self.is_memory_short = resources.is_memory_short

    def expects_long_runs(self) -> bool:
        counts = Counter(attempt.definition.name for attempt in self._running())
        return 2 * sum(count for name, count in counts.items() if self._is_short(name)) < counts.total()

    def shortest_timeout_s(self) -> float:
        return min((each.context.deadline_ms - each.started_ms for each in self._running()), default=0) / 1000

    def longest_run_s(self) -> float:
        now_ms = self._clock.monotonic_ms()
        return (now_ms - min((attempt.started_ms for attempt in self._running()), default=now_ms)) / 1000

    def _running(self) -> list[RunningAttempt]:
        attempts = self._consumer.attempts()
        return [each for each in attempts if each.definition.lane == self._executor and not each.is_waiting]

    def _is_short(self, name: str) -> bool:
        is_known = self._consumer.reporter.count_ended(name) >= KNOWN_TYPE_ATTEMPTS_MIN
        return is_known and self._consumer.reporter.last_run_ms[name] < LONG_RUN_S * 1000


class SlotTuner:
    """Runs on the main loop."""

    def __init__(
        self,
        consumer: Consumer,
        executors: Mapping[str, Executor],
        clock: Clock,
        set_capacity: Callable[[int], None],
        *,
        slots_max: int,
        children: int,
        resources: Resources,
    ) -> None:
        """executors: those that the App's tasks use.
        slots_max: the limit for all of them together.
        children: the size of the process pool, which does not change.
        """
        self._consumer = consumer
        self._threads = executors.get("thread")
        self._clock = clock
        self._set_capacity = set_capacity
        self._slots_max = slots_max
        self._resources = resources
        self._pools = pools = {executor: consumer.scheduler.pools[executor] for executor in executors}
        now_ms = clock.monotonic_ms()
        self._controllers = {
            executor: SlotController(
                min(ceiling, slots_max),
                _ExecutorEnvironment(executor, consumer, clock, resources),
                pools[executor].usage(now_ms),
            )
            for executor, ceiling in CEILINGS.items()
            if executor in pools
        }
        for executor in pools:
            controller = self._controllers.get(executor)
            consumer.scheduler.resize(executor, children if controller is None else controller.slots)
        self._last_use = dict.fromkeys(pools, (0, now_ms - IN_USE_MS))
        """executor -> (attempts ended, when it last had any)"""
        self._reported: dict[str, tuple[int, str]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_idle, self._is_stopped = True, False
        self.capacity = min(SLOTS_MIN, slots_max)

    def start(self) -> None:
        if not self._is_stopped:
            self._poll()

    def stop(self) -> None:
        """Leave the limits as they are, and the capacity to the caller."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def on_deliver(self) -> None:
        if self._is_idle and self._timer is not None:
            self._timer.cancel()
            self._resources.start_measuring()
            self._poll()

    def is_growth_suspect(self, attempt: RunningAttempt) -> bool:
        """Call for a failed attempt that still has its slot."""
        controller = self._controllers.get(executor := attempt.definition.lane)
        running = self._pools[executor].running
        return controller is not None and controller.is_growth_suspect(attempt.started_ms / 1000, running)

    def on_failure(self) -> None:
        """Decide at once: slots above a connection limit fail a task every few milliseconds."""
        if self._timer is not None:
            self._update()

    def _poll(self) -> None:
        self._consumer.mailbox.collect()  # the samples must count every attempt that has ended
        self._update()
        self._resources.sample(is_idle=self._consumer.is_idle)
        self._timer = asyncio.get_running_loop().call_later(
            IDLE_POLL_S if self._is_idle else POLL_S, self._poll
        )

    def _update(self) -> None:
        now_ms = self._clock.monotonic_ms()
        for executor, controller in self._controllers.items():
            pool = self._pools[executor]
            controller.update(pool.usage(now_ms), pool.running)
            if controller.slots != pool.limit:
                self._consumer.scheduler.resize(executor, controller.slots)
                self._report(executor, controller)
        if isinstance(self._threads, ThreadExecutor):
            self._threads.trim(self._pools["thread"].limit)
        if (capacity := self._find_capacity(now_ms)) != self.capacity:
            self.capacity = capacity
            self._set_capacity(capacity)

    def _find_capacity(self, now_ms: int) -> int:
        in_use, overflowing = [], []
        for executor, pool in self._pools.items():
            ended, used_ms = self._last_use[executor]
            if pool.running or pool.ended != ended:
                self._last_use[executor] = (pool.ended, used_ms := now_ms)
            if now_ms - used_ms < IN_USE_MS:
                in_use.append(pool.limit)
            if pool.has_returned_tasks or pool.longest_wait_ms(now_ms) >= OVERFLOW_MS:
                overflowing.append(pool.limit)
        self._is_idle = not in_use
        capacity = min(overflowing, default=sum(in_use)) or min(pool.limit for pool in self._pools.values())
        return min(capacity, self._slots_max)

    def _report(self, executor: str, controller: SlotController) -> None:
        """Log at INFO why growth stopped, unless that was the last thing logged."""
        slots, cause = outcome = controller.slots, controller.cause
        text = f"running up to {slots} {_NOUNS[executor]}"
        if cause and self._reported.get(executor) != outcome:
            self._reported[executor] = outcome
            log.info("slots_limited", f"{text}: {cause}", executor=executor, slots=slots)
        else:
            log.debug("slots_changed", text, executor=executor, slots=slots)
