"""Limits on waiting tasks: in each queue, in the schedule and in the broker.

The leader checks them before it proposes any command that adds waiting tasks. The service checks the broker's
limit for a plain submit, since every backend has that one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

from tq.broker.backend import ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.proposer import Proposer
from tq.broker.engine.queue_depths import QueueDepths
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.state import MachineState
from tq.errors import BadRequest, QueueFull, TqError
from tq.limits import INT_MAX
from tq.messages import Reply
from tq.task import BLOCKED, PENDING, RETRYING, SCHEDULED, TaskSpec
from tq.workflow import WORKFLOW_QUEUE

RETRY_AFTER_MS = 1_000
REPORTED_MAX = 10
"""Full queues named in a health report."""
SCHEDULE, BROKER = "", "\n"
"""Stand for the scheduled tasks of all queues, and for all waiting tasks. No queue has such a name."""

Counts: TypeAlias = Mapping[str, int]
"""New waiting tasks by queue, SCHEDULE or BROKER."""


class DepthLimits(Component):
    def __init__(
        self,
        state: MachineState,
        proposer: Proposer,
        *,
        broker_max: int = 0,
        queue_max: int = 0,
        scheduled_max: int = 0,
        now_ms: Callable[[], int],
        count_new: Callable[[Sequence[TaskSpec]], int],
    ) -> None:
        """A limit of 0 is off. count_new: returns how many of the tasks are not duplicates."""
        self.checks_submits = bool(queue_max or scheduled_max)
        self.count_new = count_new
        self._state = state
        self._proposer = proposer
        self._queue_max = queue_max
        # Chains and groups share one queue, so a limit on it would let one application's block the others'.
        self._limits = {BROKER: broker_max, SCHEDULE: scheduled_max, WORKFLOW_QUEUE: 0}
        self._has_schedule = bool(scheduled_max)
        self._now_ms = now_ms
        self._depths = QueueDepths(
            state, (PENDING, BLOCKED, RETRYING) + (() if scheduled_max else (SCHEDULED,))
        )
        self._reserved: dict[str, int] = {}
        self._overfull: set[str] = set()
        self._rejected: dict[str, int] = {}

    @property
    def broker_depth(self) -> int:
        """The waiting tasks, also those in flight, without any that have the schedule's own limit."""
        depth = self._state.waiting + self._proposer.unapplied_tasks + self._reserved.get(BROKER, 0)
        return depth - self._depth(SCHEDULE) if self._has_schedule else depth

    def limit(self, queue: str) -> int:
        return self._limits.get(queue, self._queue_max) or INT_MAX

    def refuse(self, counts: Counts, subject: str = "a batch") -> TqError | None:
        """Return an error unless all the tasks fit. It is retryable unless they never can."""
        full = [queue for queue, new in counts.items() if new and new > self.room(queue)]
        for queue in full:
            if counts[queue] > self.limit(queue):
                return self.too_large_error(queue, counts[queue], subject)
        if not full:
            return None
        self._rejected[full[0]] = counts[full[0]]
        if len(self._rejected) > REPORTED_MAX:
            del self._rejected[next(iter(self._rejected))]
        return QueueFull(self._describe(full[0]), retry_after_ms=RETRY_AFTER_MS)

    def too_large_error(self, queue: str, count: int, subject: str) -> BadRequest:
        tasks, setting = {
            BROKER: ("tasks", "queue_depth_threshold"),
            SCHEDULE: ("scheduled tasks", "max_scheduled_tasks"),
        }.get(queue, (f"tasks for queue {queue!r}", "max_queue_depth"))
        return BadRequest(
            f"{subject} of {count:,} {tasks} exceeds the limit of {self.limit(queue):,};"
            f" split it or raise broker.{setting}"
        )

    def reserve(self, counts: Counts) -> None:
        """Count tasks that have been admitted but not applied."""
        for queue, count in counts.items():
            self._reserved[queue] = self._reserved.get(queue, 0) + count

    def release(self, counts: Counts) -> None:
        for queue, count in counts.items():
            if left := self._reserved.pop(queue, 0) - count:
                self._reserved[queue] = left

    def reserve_until(self, counts: Counts, on_reply: ReplyCallback) -> ReplyCallback:
        """Reserve space, and return a callback that releases it before it passes the reply on."""
        self.reserve(counts)

        def release(reply: Reply | TqError) -> None:
            self.release(counts)
            on_reply(reply)

        return release

    def admit(self, tasks: Sequence[TaskSpec], on_reply: ReplyCallback) -> ReplyCallback | TqError:
        """Reserve space for a whole submit, as `reserve_until` does, or return an error."""
        batches: dict[str, list[TaskSpec]] = {}
        now_ms = self._now_ms()
        for spec in tasks:
            # A task with dependencies may be blocked first, so it counts towards its queue.
            is_scheduled = (spec.delay_ms or spec.schedule_at_ms > now_ms) and not spec.dependencies
            batches.setdefault(SCHEDULE if self._has_schedule and is_scheduled else spec.queue, []).append(
                spec
            )
        counts = {queue: len(batch) for queue, batch in batches.items()}
        # Duplicates add nothing, and a client that resends them must learn that they were accepted.
        new = {
            queue: self.count_new(batches[queue])
            for queue, count in counts.items()
            if count > self.room(queue)
        }
        return self.refuse(new) or self.reserve_until(counts, on_reply)

    def problems(self) -> tuple[str, ...]:
        """Describe the queues that refused tasks and still have no space for them, and a full broker."""
        self._rejected = {queue: new for queue, new in self._rejected.items() if new > self.room(queue)}
        return tuple(map(self._describe, self._rejected | ({BROKER: 1} if self.is_broker_full else {})))

    @property
    def is_broker_full(self) -> bool:
        return self.room(BROKER) <= 0

    def on_elected(self) -> None:
        if self._has_schedule and self._queue_max:
            self._overfull = {queue for queue in self._state.kinds_by_queue if self._excess(queue)}

    def on_applied(self, outcome: ApplyResult) -> None:
        """Note the queues that tasks took over their limit by becoming due."""
        self._depths.update()
        if self._has_schedule and self._queue_max:
            queues = {task.policy.kind.queue for task in outcome.changed if task.state == PENDING}
            self._overfull = set(filter(self._excess, self._overfull | queues))

    def room(self, queue: str) -> int:
        """How many more tasks fit. It is negative if the queue is over its limit."""
        limit = self.limit(queue)
        return limit if limit == INT_MAX else limit - self._depth(queue)

    def _depth(self, queue: str) -> int:
        if queue == BROKER:
            return self.broker_depth
        if queue == SCHEDULE:
            # Tasks that became due in a full queue keep their place here, and so take none from other queues.
            stored = self._state.totals[SCHEDULED] + sum(map(self._excess, self._overfull))
        else:
            stored = self._depths.of(queue)
        return stored + self._reserved.get(queue, 0)

    def _excess(self, queue: str) -> int:
        return max(0, self._depths.of(queue) - self.limit(queue))

    def _describe(self, queue: str) -> str:
        usage = f"{self._depth(queue):,} of {self.limit(queue):,} tasks"
        if queue == BROKER:
            return f"too many tasks are waiting ({usage}); add workers or raise broker.queue_depth_threshold"
        if queue == SCHEDULE:
            return f"too many tasks are scheduled ({usage}); submit later or raise broker.max_scheduled_tasks"
        return f"queue {queue!r} is full ({usage}); add workers or raise broker.max_queue_depth"
