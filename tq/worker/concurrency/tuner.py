"""Runs a controller for each executor, and turns their limits into the one capacity that the broker knows.

The broker leases tasks in its own order, whatever their executor. So the capacity is the sum of the limits of
the executors in use, and a task above its executor's limit waits in the worker. If that takes long, the
worker takes nothing more until that executor has room. `type_limits` divides the capacity among task types.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping

from tq import host
from tq.clock import Clock
from tq.telemetry.logs import get_logger
from tq.worker.attempt import RunningAttempt
from tq.worker.cgroups import usable_cores
from tq.worker.concurrency.children import ChildSlots
from tq.worker.concurrency.connections import ConnectionWatch
from tq.worker.concurrency.resources import Resources
from tq.worker.concurrency.type_limits import ExecutorSlots, Run, TypeLimits
from tq.worker.executors.base import Executor
from tq.worker.executors.processes import ProcessExecutor
from tq.worker.executors.threads import ThreadExecutor
from tq.worker.slots.consumer import Consumer
from tq.worker.slots.controller import LONG_RUN_S, MEMORY_SHORT, MORE_FAILURES, SlotController
from tq.worker.worker_options import SLOTS_MIN, WorkerOptions

log = get_logger("worker")

CEILINGS = {"thread": 48, "async": 500, "process": 32}
"""The most slots of each executor by default. Each thread or child may hold a database connection."""
POLL_S, IDLE_POLL_S = 0.02, 0.1
WAKE_S = 0.005
"""How long after an idle worker gets a task measuring begins, so that it does not delay a short one."""
REVIEW_MS = 100
"""The interval at which memory and the running task types are looked at."""
IN_USE_MS = 1_000
"""How long after its last task an executor's slots still count towards the worker's capacity."""
OVERFLOW_MS = 250
"""How long a task must wait for its executor before the worker lowers its capacity."""
KNOWN_TYPE_ATTEMPTS_MIN = 16
KEPT_BUFFER_BYTES_MAX = 1024**2
_NOUNS = {"thread": "threads", "async": "coroutines", "process": "child processes"}
_UNPOOLED = "tasks open database connections without a pool; to allow more, set --max-concurrency"
_CONNECTED = "each may hold database connections of its own; to allow more, set --max-concurrency"


def ceiling_of(executor: str, options: WorkerOptions) -> int:
    """Return the most slots that an executor gets by default."""
    return max(CEILINGS[executor], _floor_of(executor, options))


def _floor_of(executor: str, options: WorkerOptions) -> int:
    return options.children if executor == "process" else SLOTS_MIN


class _ExecutorEnvironment:
    """Implements `controller.Environment` for one executor."""

    def __init__(
        self,
        executor: str,
        consumer: Consumer,
        clock: Clock,
        resources: Resources,
        types: TypeLimits,
        children: ChildSlots | None,
    ) -> None:
        self._children = children if executor == "process" else None
        self._executor = executor
        self._clock = clock
        self._consumer = consumer
        self._resources = resources
        self._types = types
        self.is_memory_short = resources.is_memory_short

    def has_room_to_grow(self) -> bool:
        """Whether the executor may get more slots.

        Unless the broker limits tasks by type, one task of each running type must have ended first.
        """
        limits_types = self._consumer.session.connection.limits_types
        return (
            self._resources.has_room_to_grow()
            and all(
                self._types.has_ended(each.delivery.task_type)
                for each in self._running()
                if not limits_types or each.definition.batch is not None
            )
            and (self._children is None or self._children.has_room_to_double())
        )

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


def _run_of(attempt: RunningAttempt, now_ms: int) -> Run:
    is_warm = (warmth := attempt.context.warmth) is not None and warmth.is_waiting
    return Run(attempt.delivery.task_type, attempt.definition.lane, now_ms - attempt.started_ms, is_warm)


class SlotTuner:
    """Adapts the slots of a worker's executors. Runs on the main loop."""

    def __init__(
        self,
        consumer: Consumer,
        executors: Mapping[str, Executor],
        clock: Clock,
        options: WorkerOptions,
        *,
        slots_max: int,
        has_several_types: bool,
        resources: Resources,
    ) -> None:
        """Prepare to tune.

        executors: those that the App's tasks use. slots_max: the limit for all of them together.
        """
        self._consumer = consumer
        self._threads = executors.get("thread")
        self._clock = clock
        self._children = None
        if isinstance(pool := executors.get("process"), ProcessExecutor):
            cores = max(1, usable_cores() // options.processes)
            self._children = ChildSlots(pool, resources, cores=cores, workers=options.processes)
        self._options = options
        self._connection = consumer.session.connection
        self._database = None if options.max_concurrency else ConnectionWatch()
        self._types = TypeLimits(
            consumer.scheduler.last_run_ms, resources.measure_memory(), has_several_types=has_several_types
        )
        self._slots_max = slots_max
        self._resources = resources
        self._pools = pools = {executor: consumer.scheduler.pools[executor] for executor in executors}
        now_ms = clock.monotonic_ms()
        self._controllers = {
            executor: SlotController(
                min(ceiling_of(executor, options), slots_max),
                _ExecutorEnvironment(executor, consumer, clock, resources, self._types, self._children),
                pools[executor].usage(now_ms),
                _floor_of(executor, options),
            )
            for executor in pools
        }
        for executor in pools:
            consumer.scheduler.resize(executor, self._slots_of(executor).slots)
        self._reviewed_ms = now_ms
        self._returns_buffers = False
        self._last_use = dict.fromkeys(pools, (0, now_ms - IN_USE_MS))
        """For each executor, how many attempts have ended, and when it last had any."""
        self._reported: dict[str, tuple[int, str]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_idle, self._is_stopped = True, False
        self.capacity = min(SLOTS_MIN, slots_max)

    def start(self) -> None:
        if not self._is_stopped:
            self._poll()

    def stop(self) -> None:
        """Stop tuning. The limits stay as they are, and the caller sets the capacity."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def on_deliver(self) -> None:
        if self._is_idle and self._timer is not None:
            self._timer.cancel()
            self._is_idle = False
            self._timer = asyncio.get_running_loop().call_later(WAKE_S, self._wake)

    def is_growth_suspect(self, attempt: RunningAttempt) -> bool:
        """Whether a failure may be due to recently added slots.

        Call this while the attempt still has its slot.
        """
        controller = self._controllers[executor := attempt.definition.lane]
        running = self._pools[executor].running
        return controller.is_growth_suspect(attempt.started_ms / 1000, running)

    def on_failure(self) -> None:
        """Update the slots at once after a failure.

        Above a connection limit, a task fails every few milliseconds.
        """
        if self._timer is not None:
            self._update()

    def _wake(self) -> None:
        self._resources.start_measuring()
        self._poll()

    def _poll(self) -> None:
        self._consumer.mailbox.collect()  # the samples must count every attempt that has ended
        self._update()
        self._resources.sample(is_idle=self._consumer.is_idle)
        self._timer = asyncio.get_running_loop().call_later(
            IDLE_POLL_S if self._is_idle else POLL_S, self._poll
        )

    def _update(self) -> None:
        now_ms = self._clock.monotonic_ms()
        is_reviewed = self._review_types(now_ms)
        for executor, controller in self._controllers.items():
            pool, before = self._pools[executor], controller.slots
            if cap := self._cap_of(executor):
                self._apply_cap(executor, controller, cap, _CONNECTED if executor == "process" else _UNPOOLED)
            is_starting = controller.slots > self._slots_of(executor).slots
            controller.update(pool.usage(now_ms), pool.running, is_starting=is_starting)
            if controller.slots != before:
                self._report(executor, controller)
        if self._children is not None:
            self._adjust_children(self._children, now_ms)
        if is_reviewed and self._connection.limits_types:
            self._return_surplus()
        is_resized = [self._resize(executor) for executor in self._pools]
        if isinstance(self._threads, ThreadExecutor):
            self._threads.trim(self._pools["thread"].limit)
        capacity = self._find_capacity(now_ms)
        if capacity != self.capacity or is_reviewed or any(is_resized):
            self._offer(capacity)

    def _review_types(self, now_ms: int) -> bool:
        """Update the limits per task type from memory use and run times, if that is due.

        Return whether it was.
        """
        is_due = now_ms - self._reviewed_ms >= REVIEW_MS and not self._is_idle
        if not (is_due or self._types.has_news):
            return False
        self._reviewed_ms = now_ms
        runs = [_run_of(each, now_ms) for each in self._consumer.attempts() if not each.is_waiting]
        self._types.review(runs, self._resources.measure_memory(), now_ms)
        return True

    def _return_surplus(self) -> None:
        """Requeue the long tasks that wait in this worker, which would take the slot that is left for other
        types.
        """
        surplus = [
            attempt.key
            for executor, pool in self._pools.items()
            if pool.waiting and self._types.leaves_room(executor, self._slots_of(executor).slots)
            for attempt in pool.waiting
            if self._types.is_long(executor, attempt.delivery.task_type)
        ]
        if surplus:
            self._offer(self.capacity)  # first the limits, or the same tasks would come back
            self._consumer.on_recall(surplus)

    def _adjust_children(self, children: ChildSlots, now_ms: int) -> None:
        controller, limit = self._controllers["process"], self._pools["process"].limit
        children.start_children(controller.slots)
        if children.has_failed_start:
            self._apply_cap("process", controller, children.ready, "another one could not start")
        do_harm = controller.cause in (MORE_FAILURES, MEMORY_SHORT) or children.size > controller.ceiling
        children.keep(max(controller.slots, limit), now_ms, is_urgent=do_harm)

    def _cap_of(self, executor: str) -> int | None:
        """Return the most slots that the tasks' database connections allow."""
        if self._database is None:
            return None
        if executor == "process" and self._children is not None:
            return self._children.database_cap
        return self._database.caps.get(executor)

    def _apply_cap(self, executor: str, controller: SlotController, cap: int, cause: str) -> None:
        if cap < controller.ceiling:
            controller.lower_ceiling(cap)
            text = f"running up to {cap} {_NOUNS[executor]}: {cause}"
            log.info("slots_limited", text, executor=executor, slots=cap)

    def _slots_of(self, executor: str) -> ExecutorSlots:
        """Return an executor's number of slots, and the most that it may have.

        The extra slot for other types, while long tasks run, may exceed a default ceiling and one child per
        core, but no cap.
        """
        controller = self._controllers[executor]
        slots, ceiling = controller.slots, controller.ceiling
        is_capped = self._cap_of(executor) is not None
        if executor == "process" and self._children is not None:
            slots = min(slots, self._children.ready)
            is_capped = (is_capped and ceiling > self._options.children) or self._children.has_failed_start
        return ExecutorSlots(slots, min(ceiling + (not is_capped), self._slots_max))

    def _resize(self, executor: str) -> bool:
        """Set an executor's slots, with one more for other types if long tasks fill it.

        Return if that changed.
        """
        slots, ceiling = self._slots_of(executor)
        if slots < ceiling and self._connection.limits_types and self._types.leaves_room(executor, slots):
            slots += not self._resources.is_memory_short()
        if slots == self._pools[executor].limit:
            return False
        if executor == "process" and self._children is not None:
            self._children.allow(slots)
        self._consumer.scheduler.resize(executor, slots)
        return True

    def _offer(self, capacity: int) -> None:
        executors = {executor: self._slots_of(executor) for executor in self._pools}
        spare_bytes = self._resources.idle_spare_bytes // self._options.processes
        limits = tuple(sorted(self._types.find(executors, capacity, spare_bytes).items()))
        if self._types.is_memory_bound and not self._returns_buffers:
            # Otherwise each thread that has run such a task would keep its buffer, however few run at once.
            self._returns_buffers = True
            host.limit_heap(KEPT_BUFFER_BYTES_MAX, KEPT_BUFFER_BYTES_MAX)
        if (capacity, limits) != (self.capacity, self._connection.type_limits):
            self.capacity = capacity
            self._connection.type_limits = limits
            self._connection.set_capacity(capacity)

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
