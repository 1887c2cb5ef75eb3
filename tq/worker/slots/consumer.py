"""Tracks attempts from delivery to result, and enforces timeouts and cancellation.

- Everything runs on the main loop and never waits for user code.
- A started attempt leaves `_runs` exactly once, in `_end`: its handler either finished or was abandoned.
- The broker sends an ordinary task only for a free slot. A prefetched one waits in the buffer for one.
- With automatic concurrency, each executor also has a limit. An ordinary task above it waits in its pool.
- After a result with a pause, no task starts until the broker has acknowledged it.
- A batch is one attempt. While batches hold or want slots, a SlotGranter decides who gets a free one.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from tq.app.context import TaskContext
from tq.app.definition import Registry
from tq.clock import Clock
from tq.messages import Abort, Delivery, SettleItem
from tq.task import LEASE_SLACK_MS, Cause
from tq.telemetry.logs import LINES_MAX, LogThrottle, get_logger
from tq.worker.attempt import (
    CANCELLED,
    CRASH,
    DONE,
    ERROR,
    FAILURES,
    FATAL,
    LEASE_LOST,
    RELEASED,
    TIMEOUT,
    AttemptResult,
    RunningAttempt,
    traceback_frames,
)
from tq.worker.batches.attempt import BatchAttempt
from tq.worker.concurrency.pool import SlotPool
from tq.worker.diagnostics import completion_log, sentry
from tq.worker.diagnostics.task_logs import logs_of
from tq.worker.executors.base import ABANDON_AFTER_MS, Executor
from tq.worker.link.heartbeat import HeartbeatSender
from tq.worker.link.prefetch import PrefetchController
from tq.worker.link.result_sender import LeaseKey, ResultSender
from tq.worker.slots.prefetch_buffer import PrefetchBuffer

SWEEP_S = 0.1
"""Interval between timeout checks. One pass over all attempts is cheaper than a timer for each."""
LATE_MS = 200
"""A sweep this late means that the process was stalled, so stopping handlers get that time back."""
SLOW_MS = 10_000
"""Attempts that take longer log a warning."""
ABANDONED_MAX = 100
"""The worker exits for a restart when this many abandoned handlers still hold threads."""
STEP_GRACE_MS = 5_000
"""How long a cancelled attempt may take to finish its step. An interrupted step cannot be compensated."""
POOL_WAIT_MS_MAX = LEASE_SLACK_MS // 2
"""A task that has waited this long for its executor is requeued, because its lease is already running."""
HOLD_POLL_S = 0.01
"""How often a worker that has asked for a pause checks whether the broker has acknowledged it."""
RELEASE_UNKNOWN_MS = 5_000
"""Requeue delay for a task whose type this worker does not serve. The broker should never send one."""


class SlotGranter(Protocol):
    @property
    def has_pause(self) -> bool:
        """Whether any session has asked for a pause that the broker has yet to acknowledge."""
        ...

    def grant(self) -> None:
        """Fill the free slots, then call `Consumer.share_slots`."""
        ...

    def sweep(self, now_ms: int) -> None: ...


class Consumer:
    def __init__(
        self,
        registry: Registry,
        *,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        slots: int,
        prefetch: PrefetchController,
        results: ResultSender,
        heartbeats: HeartbeatSender,
        on_idle: Callable[[], None],
        on_exhausted: Callable[[], None],
        on_failure: Callable[[], None],
        worker_id: str,
        log_error_text: bool = False,
        keep_task_logs: bool = True,
        logs_completions: bool = True,
        is_log_throttled: bool = True,
    ) -> None:
        """slots: the limit for all executors together.

        `on_idle` is called whenever the last attempt ends, `on_exhausted` at ABANDONED_MAX, and `on_failure`
        after an attempt has failed, before its slot is filled.
        """
        self._registry = registry
        self._log_error_text = log_error_text
        self._keep_task_logs = keep_task_logs
        self._loop = loop
        self._clock = clock
        self._free_slots = slots
        self.granter: SlotGranter | None = None
        """Set if the App has batch handlers."""
        self.is_shared = False
        """Whether the granter is in charge of the slots."""
        self.batches = 0
        """The number of running batches."""
        self.pools = {lane: SlotPool() for lane in ("async", "thread", "process")}
        self._prefetch = prefetch
        self.buffer = PrefetchBuffer(clock)
        self._buffer_timer: asyncio.TimerHandle | None = None
        self._results = results
        self._heartbeats = heartbeats
        self._on_idle = on_idle
        self._on_exhausted = on_exhausted
        self._on_failure = on_failure
        self._log = get_logger("worker").bind(worker_id=worker_id)
        now_ms = clock.monotonic_ms()
        self._throttle = LogThrottle(self._log, now_ms, LINES_MAX if is_log_throttled else sys.maxsize)
        lines_max = completion_log.LINES_MAX if is_log_throttled else sys.maxsize
        self._completions = completion_log.CompletionLog(
            self._log, now_ms, lines_max if logs_completions else 0
        )
        self._executors: Mapping[str, Executor] = {}
        self._runs: dict[LeaseKey, RunningAttempt] = {}
        self._sweeper: asyncio.TimerHandle | None = None
        self._swept_ms = 0
        self._is_draining = False
        self.ended: Counter[tuple[str, int]] = Counter()
        """Finished attempts by (task type, cause)."""
        self.run_ms: Counter[str] = Counter()
        """Total run time by task type."""
        self.last_run_ms: dict[str, int] = {}
        self.retried = 0
        self.dead_lettered = 0

    def ended_by(self, cause: int) -> int:
        """Count the attempts that ended with this cause. Thread-safe."""
        return sum(self.ended[name, cause] for name in self._registry)

    @property
    def running(self) -> int:
        return sum(pool.running for pool in self.pools.values())

    @property
    def held(self) -> int:
        """The number of tasks that are running or waiting to start."""
        return len(self._runs)

    def busy_s(self) -> float:
        """Return the time that slots have been occupied, summed over the slots."""
        now_ms = self._clock.monotonic_ms()
        return sum(pool.usage(now_ms).busy_s for pool in self.pools.values())

    def count_ended(self, name: str) -> int:
        return sum(self.ended[name, cause] for cause in Cause)

    @property
    def is_idle(self) -> bool:
        """Whether no task is running or prefetched."""
        return not self._runs

    @property
    def abandoned(self) -> int:
        """The number of abandoned handlers that still hold a thread or an event loop."""
        return sum(executor.abandoned for executor in self._executors.values())

    def keys(self) -> Iterable[LeaseKey]:
        """Return the leases of all running attempts but batches. Call `drop_prefetched` first."""
        return [key for key, run in self._runs.items() if not isinstance(run, BatchAttempt)]

    def attempts(self) -> list[RunningAttempt]:
        """List the running and the prefetched attempts. Thread-safe."""
        return list(self._runs.values())

    def open(self, executors: Mapping[str, Executor]) -> None:
        """Start sweeping. The executors, keyed by kind, must report to this consumer's `finished`."""
        self._executors = executors
        self._swept_ms = self._clock.monotonic_ms()
        self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)

    def resize(self, lane: str, limit: int) -> None:
        """Set an executor's limit. After a reduction, its attempts finish and are not replaced."""
        pool = self.pools[lane]
        if limit < pool.limit:
            pool.reduced_ms = self._clock.monotonic_ms()
        pool.limit = limit
        if self.is_shared:
            self.grant_slots()
        else:
            self._serve_pool(lane, pool)
            self._fill_slots()

    def close(self) -> None:
        self._throttle.flush(self._clock.monotonic_ms())
        self._completions.flush(self._clock.monotonic_ms())
        if self._sweeper is not None:
            self._sweeper.cancel()
        if self._buffer_timer is not None:
            self._buffer_timer.cancel()

    # Broker events

    def deliver(self, deliveries: Sequence[Delivery]) -> None:
        """Start or buffer the tasks, skipping any that are already running or waiting to be settled."""
        now_ms = self._clock.monotonic_ms()
        unsettled = set(self._results.keys()) if self._results.count else ()
        may_start = not (self.is_shared or self.buffer.is_held)
        for delivery in deliveries:
            key = (delivery.task_id, delivery.token)
            if key in self._runs or key in unsettled:
                continue
            definition = self._registry.find(delivery.task_type)
            if definition is None:
                self._requeue_unknown(delivery)
                continue
            run = RunningAttempt(
                delivery, definition, TaskContext(delivery, self._heartbeats, self._clock, now_ms), now_ms
            )
            self._runs[key] = run
            if delivery.is_prefetched:
                self.buffer.add(run)
            elif (pool := self.pools[definition.lane]).running < pool.limit and may_start:
                self._start(run)
            else:
                run.is_waiting = True
                pool.waiting.append(run)
                self.buffer.closed_lanes.add(definition.lane)
        if self.is_shared:
            self.grant_slots()
        elif self.buffer:
            self._fill_slots()
        if self._buffer_timer is None and self.buffer:
            self._watch_buffer()

    def drop_prefetched(self) -> None:
        """Forget the tasks that have not started. Call before registering, which delivers them again."""
        self._clear_buffer()
        self._prefetch.forget_unsent()

    def return_prefetched(self) -> None:
        """Give the tasks that have not started back to the broker."""
        if keys := self._clear_buffer():
            self._prefetch.give_back(keys)

    def recall(self, keys: Iterable[LeaseKey]) -> None:
        """Give back those of these tasks that have not started."""
        returned = [key for key in keys if (run := self._runs.get(key)) is not None and self._withdraw(run)]
        for key in returned:
            del self._runs[key]
        if returned:
            self._prefetch.give_back(returned)
            if not self._runs:
                self._on_idle()

    def abort(self, push: Abort) -> None:
        """Stop cancelled tasks."""
        for task_id, token, reason in push.items:
            self.cancel((task_id, token), reason or "cancelled")

    def cancel(self, key: LeaseKey, reason: str) -> None:
        if (run := self._runs.get(key)) is not None:
            self._stop(run, CANCELLED, reason)

    def read_stack(self, key: LeaseKey, on_stack: Callable[[str], None]) -> None:
        """Call `on_stack` once, now or soon. It gets an empty string unless the attempt is running."""
        if (run := self._runs.get(key)) is None or run.is_waiting:
            on_stack("")
        else:
            self._executors[run.definition.lane].read_stack(run, on_stack)

    def stop_batch(self, run: BatchAttempt, cause: int, reason: str) -> None:
        self._stop(run, cause, reason)

    def on_leases_lost(self, keys: Iterable[LeaseKey]) -> None:
        """Stop attempts whose leases were lost. The broker will ignore their results."""
        for key in keys:
            run = self._runs.get(key)
            if run is not None:
                if self._throttle.allows("warning", "lease_lost", run.delivery.task_type):
                    text = "a running task's lease was lost; stopping it"
                    self._log.warning("lease_lost", text, task_id=run.context.task_id)
                self._stop(run, LEASE_LOST, "its lease was lost")

    def drain(self) -> None:
        """Return the tasks that have not started, and let durable ones start no further step."""
        self._is_draining = True
        self.return_prefetched()
        for pool in self.pools.values():
            self._requeue_waiting(pool, "the worker is stopping")
        for run in self._runs.values():
            self._mark_draining(run)

    def release_all(self, reason: str) -> None:
        """Stop all attempts and requeue their tasks without using a retry."""
        self.return_prefetched()
        for run in list(self._runs.values()):
            self._stop(run, RELEASED, reason)

    # Sharing slots with batches

    @property
    def free_slots(self) -> int:
        return self._free_slots

    def has_slot(self, lane: str) -> bool:
        """Whether this executor is below its limit."""
        pool = self.pools[lane]
        return pool.running < pool.limit

    def grant_slots(self) -> None:
        if self.granter is not None:
            self.granter.grant()

    def share_slots(self, *, is_wanted: bool) -> None:
        """is_wanted: some work waits for a slot, so executors must not pass theirs on to prefetched tasks."""
        was_shared, self.is_shared = self.is_shared, is_wanted or self.batches > 0
        if is_wanted:
            self.buffer.closed_lanes.update(self.pools)
        elif was_shared:
            for lane, pool in self.pools.items():
                self._serve_pool(lane, pool)

    def start_batch(self, run: BatchAttempt) -> None:
        self.batches += 1
        self._runs[run.key] = run
        self._start(run)

    def start_waiting(self) -> bool:
        """Start the ordinary task that has waited longest, or else a prefetched one. False if none can."""
        pools = [pool for pool in self.pools.values() if pool.waiting and pool.running < pool.limit]
        if pools:
            run = min(pools, key=lambda pool: pool.waiting[0].started_ms).waiting.popleft()
            run.begin(self._clock.monotonic_ms())
        elif (prefetched := self.buffer.take(self.has_slot)) is not None:
            run = prefetched
        else:
            return False
        self._start(run)
        return True

    def return_waiting(self) -> None:
        """Give every ordinary task that has not started back to the broker."""
        keys = self._clear_buffer()
        for pool in self.pools.values():
            while pool.waiting:
                keys.append(key := pool.waiting.popleft().key)
                del self._runs[key]
        self._prefetch.give_back(keys)
        if not self._runs:
            self._on_idle()

    # Executor events

    def finished(self, run: RunningAttempt, result: AttemptResult) -> None:
        """Record a handler's result, unless the attempt was already abandoned."""
        if not run.ended:
            self._end(run, run.final_result(result))

    # Internals

    def _start(self, run: RunningAttempt) -> None:
        self._free_slots -= 1
        pool = self.pools[run.definition.lane]
        pool.running += 1
        pool.busy_ms -= run.started_ms
        if self._is_draining:
            self._mark_draining(run)
        self._executors[run.definition.lane].start(run)

    def _mark_draining(self, run: RunningAttempt) -> None:
        run.context.is_draining = True
        self._executors[run.definition.lane].notify(run)

    def _fill_slots(self) -> None:
        while self._free_slots > 0 and (run := self.buffer.take(self.has_slot)) is not None:
            self._start(run)

    def _serve_pool(self, lane: str, pool: SlotPool) -> None:
        """Start the tasks that wait for this executor. Until it has caught up, no slot is passed on."""
        while pool.waiting and pool.running < pool.limit and not self.buffer.is_held:
            run = pool.waiting.popleft()
            run.begin(self._clock.monotonic_ms())
            self._start(run)
        pool.has_returned_tasks &= pool.running >= pool.limit
        if pool.waiting or pool.has_returned_tasks or pool.running > pool.limit:
            self.buffer.closed_lanes.add(lane)
        else:
            self.buffer.closed_lanes.discard(lane)

    def _requeue_waiting(self, pool: SlotPool, reason: str) -> None:
        while pool.waiting:
            self._stop(pool.waiting[0], RELEASED, reason)

    def _clear_buffer(self) -> list[LeaseKey]:
        keys = [run.key for run in self.buffer.clear()]
        for key in keys:
            del self._runs[key]
        if keys and not self._runs:
            self._on_idle()
        return keys

    def _end_hold(self) -> None:
        """Start tasks again once the broker has the pause, and so has recalled those that it covers."""
        if (self.granter or self._results).has_pause:
            self._loop.call_later(HOLD_POLL_S, self._end_hold)
            return
        self.return_prefetched()
        self.buffer.is_held = False
        if self.is_shared:
            self.grant_slots()
        else:
            for lane, pool in self.pools.items():
                self._serve_pool(lane, pool)

    def _watch_buffer(self) -> None:
        self._buffer_timer = None
        if (left_ms := self.buffer.overdue_in_ms()) is None:
            return
        if left_ms > 0:
            self._buffer_timer = self._loop.call_later(left_ms / 1000, self._watch_buffer)
        else:
            self.return_prefetched()

    def _end(self, run: RunningAttempt, result: AttemptResult) -> None:
        run.ended = True
        del self._runs[run.key]
        successor, run.successor = run.successor, None
        took_ms = (successor.started_ms if successor else self._clock.monotonic_ms()) - run.started_ms
        name = run.definition.name
        self.run_ms[name] += took_ms
        self.last_run_ms[name] = took_ms
        pool = self.pools[lane := run.definition.lane]
        pool.ended += 1
        if result.cause != DONE or type(run) is BatchAttempt:
            result = result._replace(logs=self._logs_to_keep(run, result))
        if type(run) is BatchAttempt:
            self._settle_batch(run, result, took_ms)
        else:
            self._prefetch.record_task(took_ms)
            self.ended[name, result.cause] += 1
            if result.cause == DONE:
                self._completions.add(run.delivery, took_ms)
            if result.cause != DONE or took_ms > SLOW_MS:
                self._report(run, result, took_ms)
            # Settle lost leases too: the broker counts a revoked task's slot as busy until then.
            task_id, token = run.key
            progress = None if result.cause == DONE else self._heartbeats.last_progress(task_id)
            self._results.add(SettleItem(task_id, token, *result, progress))
            self._heartbeats.discard(run.key)
        if result.pause and not self.buffer.is_held:
            self.buffer.hold()
            self._loop.call_later(HOLD_POLL_S, self._end_hold)
        if successor is None:
            self._free_slots += 1
            pool.running -= 1
            pool.busy_ms += run.started_ms + took_ms
        if result.cause in _FAILURE_VERBS and run.started_ms > pool.reduced_ms:
            pool.failed += 1
            self._on_failure()
        if self.is_shared:
            self.grant_slots()
        elif successor is None:
            if lane in self.buffer.closed_lanes:
                self._serve_pool(lane, pool)
            self._fill_slots()
        if not self._runs:
            self._on_idle()

    def _logs_to_keep(self, run: RunningAttempt, result: AttemptResult) -> str:
        """A child process sends its lines with the result. Any item of a batch may have failed."""
        is_wanted = result.cause in FAILURES or type(run) is BatchAttempt
        may_keep = self._keep_task_logs and run.definition.encryption is None
        return (result.logs or logs_of(run.context)) if is_wanted and may_keep else ""

    def _settle_batch(self, run: BatchAttempt, result: AttemptResult, took_ms: int) -> None:
        """Count and log each item as a task of its own."""
        self.batches -= 1
        for item, own in run.settle(run, result, took_ms):
            self.ended[run.definition.name, own.cause] += 1
            if own.cause == DONE:
                self._completions.add(item, took_ms)
            elif own.cause in _FAILURE_VERBS:
                context = TaskContext(item, self._heartbeats, self._clock, run.started_ms)
                self._report(RunningAttempt(item, run.definition, context, run.started_ms), own, took_ms)
        if result.cause == DONE and took_ms > SLOW_MS:
            self._report(run, result, took_ms)

    def _stop(self, run: RunningAttempt, cause: int, reason: str) -> None:
        if self._withdraw(run):
            del self._runs[run.key]
            self._results.add(SettleItem(*run.key, cause, error=reason, delay_ms=0))
            if not self._runs:
                self._on_idle()
            return
        was_stopped = run.stop_cause >= 0
        if not was_stopped and cause != RELEASED:
            self.read_stack(run.key, run.keep_stack)  # first, because the handler may react at once
        run.mark_stopped(cause, reason, self._clock.monotonic_ms())
        if not was_stopped and cause == CANCELLED and run.context.is_in_step:
            run.is_stop_deferred = True
            self._executors[run.definition.lane].notify(run)
        elif not was_stopped or (run.is_stop_deferred and cause != CANCELLED):
            self._interrupt(run)

    def _withdraw(self, run: RunningAttempt) -> bool:
        """Remove a task from where it waits. False means that it has started."""
        if run.delivery.is_prefetched:
            return self.buffer.remove(run)
        if run.is_waiting:
            self.pools[run.definition.lane].waiting.remove(run)
        return run.is_waiting

    def _interrupt(self, run: RunningAttempt) -> None:
        run.is_stop_deferred, run.stop_ms = False, self._clock.monotonic_ms()
        self._executors[run.definition.lane].stop(run)

    def _sweep(self) -> None:
        self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)
        now_ms = self._clock.monotonic_ms()
        late_ms = now_ms - self._swept_ms - int(SWEEP_S * 1000)
        self._swept_ms = now_ms
        self._throttle.tick(now_ms)
        self._completions.tick(now_ms)
        if self.granter is not None:
            self.granter.sweep(now_ms)
        for lane, pool in self.pools.items():
            if pool.longest_wait_ms(now_ms) > POOL_WAIT_MS_MAX:
                pool.has_returned_tasks = True
                self._requeue_waiting(pool, f"all {pool.limit} of the worker's {lane} slots were in use")
        runs = [run for run in self._runs.values() if not run.is_waiting]
        self._confirm([run for run in runs if not run.is_confirmed])
        for run in runs:
            if run.is_stop_deferred:
                ends_ms = min(run.stop_ms + STEP_GRACE_MS, run.context.deadline_ms)
                if now_ms >= ends_ms or not run.context.is_in_step:
                    self._interrupt(run)
            elif run.stop_cause >= 0:
                if late_ms > LATE_MS:
                    run.stop_ms += late_ms
                if now_ms - run.stop_ms >= ABANDON_AFTER_MS:
                    self._abandon(run)
            elif run.context.deadline_ms <= now_ms:
                name, limit = run.name, run.context.limit
                if run.runner is None:  # never started, so it uses no retry
                    self._stop(
                        run, RELEASED, f"no {run.definition.lane} was ready for {name} within its {limit}"
                    )
                else:
                    self._stop(run, TIMEOUT, f"{name} ran longer than its {limit}")

    def _confirm(self, runs: list[RunningAttempt]) -> None:
        for run in runs:
            run.is_confirmed = True
        if runs:
            self._prefetch.confirm([run.key for run in runs])

    def _abandon(self, run: RunningAttempt) -> None:
        if run.ended:
            return  # just requeued along with the attempt that blocked its loop
        self._log.error(
            "handler_abandoned",
            f"{run.name} did not stop and was abandoned; its slot is free but it may still run",
            task_id=run.context.task_id,
        )
        self._executors[run.definition.lane].abandon(run)
        if not run.ended:
            self._end(run, run.final_result(AttemptResult(run.stop_cause, error=run.stop_reason, delay_ms=0)))
        if self.abandoned >= ABANDONED_MAX:
            self._on_exhausted()

    def _requeue_unknown(self, delivery: Delivery) -> None:
        if self._throttle.allows("error", "unknown_type", delivery.task_type):
            text = f"the broker sent a task of type {delivery.task_type!r}, which is not served here"
            self._log.error("unknown_type", text)
        error = f"the worker does not know the type {delivery.task_type!r}"
        self._results.add(
            SettleItem(delivery.task_id, delivery.token, RELEASED, error=error, delay_ms=RELEASE_UNKNOWN_MS)
        )

    def _report(self, run: RunningAttempt, result: AttemptResult, took_ms: int) -> None:
        """Count and log a failed or slow attempt. The last attempt logs an error, earlier ones a warning.

        By default the exception's message is omitted, because it may quote the payload.
        """
        delivery, name = run.delivery, run.name
        fields: dict[str, object] = {
            "task_id": run.context.task_id,
            "task_type": delivery.task_type,
            "attempt": delivery.attempt,
            "duration_ms": took_ms,
        }
        verb = _FAILURE_VERBS.get(result.cause)
        if verb is None:
            if took_ms > SLOW_MS and self._throttle.allows("warning", "task_slow", name):
                self._log.warning("task_slow", f"{name} took {took_ms / 1000:.1f} s", **fields)
            return
        is_last = result.cause == FATAL or run.context.is_out_of_retries
        self.dead_lettered += is_last
        self.retried += not is_last
        if self._throttle.allows("error" if is_last else "warning", "task_failed", name):
            if result.cause in (TIMEOUT, CRASH):
                sentry.report_failure(run.context, f"{name} {verb}")
            if details := result.error if self._log_error_text else traceback_frames(result.error):
                fields["exception"] = details
            found = _ERROR_TYPE.match(result.error) if result.cause in (ERROR, FATAL) else None
            what = f": {found[0]}" if found else ""
            (self._log.error if is_last else self._log.warning)(
                "task_failed", f"{name} {verb}{what}", **fields
            )


_FAILURE_VERBS = {ERROR: "raised", TIMEOUT: "timed out", CRASH: "crashed", FATAL: "failed permanently"}
_ERROR_TYPE = re.compile(r"[A-Za-z_][\w.]*(?=:|\n|$)")
"""Matches the exception type at the start of a stored error."""
