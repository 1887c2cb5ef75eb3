"""Decides whether and when a task or a batch starts. It does no I/O, and runs on the main loop.

1. Nothing starts above the worker's limit or its executor's, or during a pause.
2. Otherwise no slot stays free beside work that could use it, except for rules 4 and 5.
3. Sessions take turns. Among ordinary tasks the oldest goes first, and prefetched ones last and in order.
4. The broker does not know that sessions share slots. So one that waits too long is suspended: it returns its
   work for other workers. When its turn comes, nothing starts until that work is back.
5. An executor passes a slot straight to the next prefetched task, unless other work needs the slot.
   The task behind that one is considered at the next delivery or free slot, which saves a check per task.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from tq.clock import Clock
from tq.model.task import LEASE_SLACK_MS
from tq.worker.attempt import RunningAttempt
from tq.worker.executors.prefetch_buffer import PrefetchBuffer
from tq.worker.slots.pool import SlotPool

EXECUTORS = ("async", "thread", "process")
SLOT_WAIT_MS_MAX = 1_000
"""How long a session's work waits for a slot before the session is suspended.

It is well within a lease's slack.
"""
POOL_WAIT_MS_MAX = LEASE_SLACK_MS // 2
"""How long a task waits for its executor before it is requeued, because its lease is already running."""


class Suspendable(Protocol):
    def suspend(self) -> None:
        """Give the waiting tasks back to the broker, and take no more until `resume`."""
        ...

    def resume(self) -> None:
        """Take work again. Later, once the broker has delivered it, call `SlotScheduler.on_resumed`."""
        ...


class SlotConsumer(Suspendable, Protocol):
    """A session whose tasks need slots. It calls `SlotScheduler.schedule` whenever work becomes due."""

    def waited_ms(self, now_ms: int) -> Mapping[str, int]:
        """Return, for each executor that the consumer waits for, how long its oldest work has waited."""
        ...

    def take(self, has_room: Callable[[str], bool], now_ms: int) -> RunningAttempt | None:
        """Return the next attempt whose executor has room, if there is one. It then starts."""
        ...


class SlotScheduler:
    """Decides when each delivered task or batch gets a slot.

    `pools` is for reading. Executors use `buffer` to pass slots on.
    """

    def __init__(
        self, slots: int, clock: Clock, start: Callable[[RunningAttempt], None], tasks: Suspendable
    ) -> None:
        """Start with free slots.

        slots: the limit for all executors together. tasks: the session of the ordinary tasks.
        """
        self._free_slots = slots
        self._clock = clock
        self._start_attempt = start
        self._is_paused = False
        self._contended: set[str] = set()
        """The executors whose free slots only `schedule` may fill, because other work waits for them."""
        self.pools: Mapping[str, SlotPool] = {executor: SlotPool() for executor in EXECUTORS}
        self.buffer = PrefetchBuffer(clock, self._contended)
        self._tasks = _OrdinaryTasks(self.pools, self.buffer, tasks)
        self._turns: list[SlotConsumer] = [self._tasks]
        """The sessions that need slots, in turn. The one that was served longest ago comes first."""
        self._suspended: dict[SlotConsumer, list[str]] = {}
        """The sessions that gave their tasks back after too long a wait, with the executors that each
        needed.
        """
        self._resuming: SlotConsumer | None = None
        self._batches: set[RunningAttempt] = set()
        self.last_run_ms: dict[str, int] = {}
        """How long the last attempt of each task type held its slot."""

    @property
    def running(self) -> int:
        """The number of slots in use."""
        return sum(pool.running for pool in self.pools.values())

    @property
    def running_tasks(self) -> int:
        """The number of slots that tasks other than batches use."""
        return self.running - len(self._batches)

    def busy_s(self) -> float:
        """Return the time that slots have been occupied, summed over the slots."""
        now_ms = self._clock.monotonic_ms()
        return sum(pool.usage(now_ms).busy_s for pool in self.pools.values())

    def has_spare_slot(self, executor: str, leaving: list[str]) -> bool:
        """Whether another task could start once attempts in the `leaving` executors end. Thread-safe."""
        pool = self.pools[executor]
        return self._free_slots + len(leaving) > 0 and pool.running - leaving.count(executor) < pool.limit

    def add_batch_consumer(self, consumer: SlotConsumer) -> None:
        self._turns.insert(-1, consumer)

    # Ordinary tasks that have not started

    def add(self, attempts: Iterable[RunningAttempt]) -> None:
        """Start the tasks that can start, and keep the others waiting."""
        for attempt in attempts:
            if attempt.delivery.is_prefetched:
                self.buffer.add(attempt)
                continue
            pool = self.pools[executor := attempt.definition.lane]
            if self._free_slots > 0 and pool.running < pool.limit and executor not in self._contended:
                self._start(attempt)
            else:
                attempt.is_waiting = True
                pool.waiting.append(attempt)
                self._contended.add(executor)
        if self._contended:
            self.schedule()
        elif self.buffer:
            self._start_prefetched()

    def withdraw(self, attempts: Iterable[RunningAttempt]) -> list[RunningAttempt]:
        """Remove and return those of these tasks that have not started."""
        if removed := [attempt for attempt in attempts if self._tasks.remove(attempt)]:
            self.schedule()
        return removed

    def withdraw_prefetched(self) -> list[RunningAttempt]:
        return self.buffer.clear()

    def withdraw_all(self) -> list[RunningAttempt]:
        """Remove and return every task that has not started."""
        return self.buffer.clear() + [attempt for pool in self.pools.values() for attempt in pool.clear()]

    def withdraw_overdue(self) -> list[RunningAttempt]:
        """Remove and return all tasks of each executor for which one has waited POOL_WAIT_MS_MAX."""
        now_ms, attempts = self._clock.monotonic_ms(), []
        for pool in self.pools.values():
            if pool.longest_wait_ms(now_ms) > POOL_WAIT_MS_MAX:
                pool.has_returned_tasks = True
                attempts += pool.clear()
        return attempts

    # Attempts that end

    def release(self, attempt: RunningAttempt, took_ms: int) -> None:
        """Free an attempt's slot, unless it has passed to the next prefetched task. Call `refill` next."""
        pool = self.pools[attempt.definition.lane]
        pool.ended += 1
        self.last_run_ms[attempt.delivery.task_type] = took_ms
        if attempt.successor is None:
            self._free_slots += 1
            pool.running -= 1
            pool.busy_ms += attempt.started_ms + took_ms
        if self._batches:
            self._batches.discard(attempt)

    def count_failure(self, attempt: RunningAttempt) -> bool:
        """Count a failed attempt for automatic concurrency, and return whether it was counted.

        It is not if it began before its executor's slots were last reduced.
        """
        pool = self.pools[attempt.definition.lane]
        is_counted = attempt.started_ms > pool.reduced_ms
        pool.failed += is_counted
        return is_counted

    def refill(self, executor: str) -> None:
        """Use a slot that this executor has freed."""
        if executor in self._contended:
            self.schedule()
        elif self.buffer:
            self._start_prefetched()

    # Limits, pauses and turns

    def resize(self, executor: str, limit: int) -> None:
        """Set an executor's limit. After a reduction, its attempts finish and are not replaced."""
        pool = self.pools[executor]
        if limit < pool.limit and pool.running:
            pool.reduced_ms = self._clock.monotonic_ms()
        pool.limit = limit
        self.schedule()

    def pause(self) -> None:
        self._is_paused = True
        self._contended.update(EXECUTORS)
        self.buffer.recall_lent()

    def unpause(self) -> None:
        self._is_paused = False
        self.schedule()

    def suspend_overdue(self) -> None:
        """Make the sessions whose tasks have waited too long for a slot give them back. Call periodically."""
        now_ms = self._clock.monotonic_ms()
        for consumer in self._turns:
            if consumer is self._tasks and not (self._batches or self._has_waiting_batch(now_ms)):
                continue  # they wait only for each other, which is the tuner's concern
            waited_ms = consumer.waited_ms(now_ms)
            can_start = self._can_start and any(map(self._has_room, waited_ms))  # the process was stalled
            if max(waited_ms.values(), default=0) > SLOT_WAIT_MS_MAX and not can_start:
                self._suspended[consumer] = list(waited_ms)
                consumer.suspend()
        self.schedule()

    def on_resumed(self) -> None:
        """Serve first the session that has just resumed, now that the broker has delivered its tasks
        again.
        """
        self._turns.sort(key=lambda each: each is not self._resuming)
        self._resuming = None
        self.schedule()

    def schedule(self) -> None:
        """Start whatever can start."""
        now_ms = self._clock.monotonic_ms()
        while self._can_start and self._serve_next(now_ms):
            pass
        for pool in self.pools.values():
            pool.has_returned_tasks &= pool.running >= pool.limit
        contended = self._find_contended(now_ms)
        self._contended.update(contended)  # first, because executors read the set from other threads
        self._contended.intersection_update(contended)

    # Internals

    @property
    def _can_start(self) -> bool:
        return self._free_slots > 0 and not self._is_paused and self._resuming is None

    def _has_room(self, executor: str) -> bool:
        pool = self.pools[executor]
        return pool.running < pool.limit

    def _has_waiting_batch(self, now_ms: int) -> bool:
        return any(
            each in self._suspended or each is self._resuming or each.waited_ms(now_ms)
            for each in self._turns
            if each is not self._tasks
        )

    def _find_contended(self, now_ms: int) -> Iterable[str]:
        is_any_slot_wanted = (
            self._suspended
            or self._resuming is not None
            or self._has_waiting_batch(now_ms)
            or any(map(self._has_room, self._tasks.waited_ms(now_ms)))
        )
        if self._is_paused or is_any_slot_wanted:
            return EXECUTORS
        return [executor for executor, pool in self.pools.items() if pool.is_overloaded]

    def _serve_next(self, now_ms: int) -> bool:
        """Give a free slot to the first session that can use it. Returns whether an attempt started."""
        for consumer in self._turns:
            if (executors := self._suspended.get(consumer)) is not None:
                if any(map(self._has_room, [*executors, *consumer.waited_ms(now_ms)])):
                    del self._suspended[consumer]
                    self._resuming = consumer
                    consumer.resume()
                    return False
            elif (attempt := consumer.take(self._has_room, now_ms)) is not None:
                self._turns.remove(consumer)
                self._turns.append(consumer)
                if consumer is not self._tasks:
                    self._batches.add(attempt)
                self._start(attempt)
                return True
        return False

    def _start_prefetched(self) -> None:
        while self._free_slots > 0 and (attempt := self.buffer.take(self._has_room)) is not None:
            self._start(attempt)

    def _start(self, attempt: RunningAttempt) -> None:
        self._free_slots -= 1
        pool = self.pools[attempt.definition.lane]
        pool.running += 1
        pool.busy_ms -= attempt.started_ms
        self._start_attempt(attempt)


class _OrdinaryTasks:
    """The SlotConsumer for every task but the items of batches."""

    def __init__(self, pools: Mapping[str, SlotPool], buffer: PrefetchBuffer, session: Suspendable) -> None:
        self._pools = pools
        self._buffer = buffer
        self._session = session

    def waited_ms(self, now_ms: int) -> Mapping[str, int]:
        """Return how long the oldest task has waited for each executor.

        Prefetched tasks do not count: they go back to the broker much sooner.
        """
        return {name: pool.longest_wait_ms(now_ms) for name, pool in self._pools.items() if pool.waiting}

    def take(self, has_room: Callable[[str], bool], now_ms: int) -> RunningAttempt | None:
        queues = [pool.waiting for name, pool in self._pools.items() if pool.waiting and has_room(name)]
        if not queues:
            return self._buffer.take(has_room)
        attempt = min(queues, key=lambda queue: queue[0].started_ms).popleft()
        attempt.begin(now_ms)
        return attempt

    def remove(self, attempt: RunningAttempt) -> bool:
        """Remove a waiting task. Return False if it has started."""
        if attempt.delivery.is_prefetched:
            return self._buffer.remove(attempt)
        if attempt.is_waiting:
            self._pools[attempt.definition.lane].waiting.remove(attempt)
        return attempt.is_waiting

    def suspend(self) -> None:
        self._session.suspend()

    def resume(self) -> None:
        self._session.resume()
