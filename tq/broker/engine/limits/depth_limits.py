"""Limits on waiting tasks: in each queue, in the namespace, in the schedule and in the broker.

The leader checks them before it proposes any command that adds waiting tasks. The limits of the schedule and
the broker apply to the sum of all namespaces.

Compensations, automatic retries, calls and the sends of running tasks may take a namespace beyond its quota.
That excess counts against the namespace alone, whichever way it arose.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

from tq.broker.backend import ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.limits.queue_depths import QueueDepths
from tq.broker.engine.limits.usage import ClusterUsage, Usage
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.state import MachineState
from tq.errors import BadRequest, QueueFull, TqError
from tq.messages import Reply
from tq.model.limits import INT_MAX
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.task import BLOCKED, IN_PROGRESS, PENDING, RETRYING, SCHEDULED, TaskSpec
from tq.workflows.tree import WORKFLOW_QUEUE

RETRY_AFTER_MS = 1_000
REPORTED_MAX = 10
"""Full queues named in a health report."""
SCHEDULE, BROKER = "", "\n"
"""The pseudo-queues for the limits on all scheduled tasks and on all waiting tasks.

No queue can have such a name. BROKER is under two limits, the broker's and the namespace's.
"""

Counts: TypeAlias = Mapping[str, int]
"""How many waiting tasks a request would add, by queue name, SCHEDULE or BROKER."""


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
        cluster: ClusterUsage | None = None,
        namespace: str = DEFAULT_NAMESPACE,
    ) -> None:
        """Set the limits.

        A limit of 0 is off. count_new: returns how many of the tasks are not duplicates.
        """
        self.checks_submits = self._checks_queues = bool(queue_max or scheduled_max)
        self.threshold = broker_max or INT_MAX
        self._cluster = cluster or ClusterUsage()
        self._usage = Usage()
        self._namespace = namespace
        self._quota = INT_MAX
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

    def set_quota(self, max_waiting: int) -> None:
        """Set the namespace's limit; 0 for none."""
        self._quota = max_waiting or INT_MAX
        self.checks_submits = self._checks_queues or bool(max_waiting)
        self._cluster.forget_quota(self._proposer.number)
        self.publish_usage()

    @property
    def broker_depth(self) -> int:
        """The number of waiting tasks in all namespaces, including submits in flight.

        Those that count towards the separate limit on scheduled tasks are left out.
        """
        elsewhere = self._cluster.waiting - self._usage.waiting
        unapplied = self._proposer.unapplied_cluster_tasks
        if unapplied and (rooms := self._cluster.quota_room):
            for number, new in self._proposer.unapplied_by_namespace.items():
                if new > rooms.get(number, new) and number != self._proposer.number:
                    unapplied -= new - rooms[number]
        return elsewhere + self._own_depth() + unapplied

    def _own_depth(self) -> int:
        depth = self._state.waiting + self._reserved.get(BROKER, 0)
        return depth - self._own_scheduled() if self._has_schedule else depth

    def _own_scheduled(self) -> int:
        # Tasks that became due in a full queue keep their place here, and so take none from other queues.
        stored = self._state.totals[SCHEDULED] + sum(map(self._excess, self._overfull))
        return stored + self._reserved.get(SCHEDULE, 0)

    def _quota_depth(self) -> int:
        return self._state.waiting + self._reserved.get(BROKER, 0) + self._proposer.unapplied_tasks

    def publish_usage(self) -> None:
        """Bring the namespace's share of the cluster's usage up to date."""
        state, scheduled = self._state, self._own_scheduled() if self._has_schedule else 0
        waiting = self._own_depth()
        if self._quota != INT_MAX:
            self._cluster.excess[self._proposer.number] = max(waiting - self._quota, 0)
            waiting, scheduled = min(waiting, self._quota), min(scheduled, self._quota)
            self._cluster.quota_room[self._proposer.number] = self._quota - waiting
        self._cluster.update(self._usage, waiting, scheduled, state.totals[IN_PROGRESS], bool(state.sessions))

    def withdraw_usage(self) -> None:
        """Stop counting a deleted namespace, whatever it releases later."""
        self._cluster.update(self._usage, 0, 0, 0, False)
        self._cluster.forget_quota(self._proposer.number)
        self._cluster = ClusterUsage()

    def limit(self, queue: str) -> int:
        limit = self._limits.get(queue, self._queue_max) or INT_MAX
        return min(limit, self._quota) if queue == BROKER else limit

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

    def refuse_but_for_threshold(self, counts: Counts) -> TqError | None:
        """Like `refuse`, without `queue_depth_threshold`."""
        new = counts[BROKER]
        if self._quota_depth() + new > self._quota:
            return QueueFull(self._describe_quota(), retry_after_ms=RETRY_AFTER_MS)
        return self.refuse({**counts, BROKER: 0})

    def may_overfill(self, counts: Counts) -> bool:
        """Whether these tasks would keep each queue, and the broker, within twice its limit."""
        return all(self._may_overfill(queue, new) for queue, new in counts.items() if new)

    def _may_overfill(self, queue: str, new: int) -> bool:
        """Whether `new` tasks keep one queue within twice its limit.

        Tasks beyond the namespace's quota must stay within the broker's own limit.
        """
        if queue != BROKER:
            return new <= self.room(queue) + self.limit(queue)
        quota_depth = self._quota_depth() + new
        if quota_depth <= self._quota:
            return self.broker_depth - self._cluster.headroom + new <= 2 * self.threshold
        excess = self._cluster.excess
        uncounted = sum(excess.values()) - excess.get(self._proposer.number, 0)
        return quota_depth <= 2 * self._quota and self.broker_depth + uncounted + new <= self.threshold

    def too_large_error(self, queue: str, count: int, subject: str) -> BadRequest:
        if queue == BROKER and count > self._quota:
            return BadRequest(
                f"{subject} of {count:,} tasks exceeds the quota of the namespace {self._namespace!r}"
                f" ({self._quota:,} waiting tasks); split it or {self._quota_remedy()}"
            )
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
        self.publish_usage()

    def release(self, counts: Counts) -> None:
        for queue, count in counts.items():
            if left := self._reserved.pop(queue, 0) - count:
                self._reserved[queue] = left
        self.publish_usage()

    def reserve_until(self, counts: Counts, on_reply: ReplyCallback) -> ReplyCallback:
        """Reserve space, and return a callback that releases it before it passes the reply on."""
        self.reserve(counts)

        def release(reply: Reply | TqError) -> None:
            self.release(counts)
            on_reply(reply)

        return release

    def admit(self, tasks: Sequence[TaskSpec], on_reply: ReplyCallback) -> ReplyCallback | TqError:
        """Reserve space for a submit within the threshold, as `reserve_until` does, or return an error."""
        is_over_quota = self._quota_depth() + len(tasks) > self._quota
        if is_over_quota and (refusal := self.refuse({BROKER: self.count_new(tasks)})):
            return refusal
        if not self._checks_queues:
            return on_reply
        batches = self.by_queue(tasks)
        counts = {queue: len(batch) for queue, batch in batches.items()}
        # Duplicates add nothing, and a client that resends them must learn that they were accepted.
        new = {
            queue: self.count_new(batches[queue])
            for queue, count in counts.items()
            if count > self.room(queue)
        }
        return self.refuse(new) or self.reserve_until(counts, on_reply)

    def by_queue(self, tasks: Sequence[TaskSpec]) -> dict[str, list[TaskSpec]]:
        """Group tasks by the queue that they count towards, which may be SCHEDULE."""
        batches: dict[str, list[TaskSpec]] = {}
        now_ms = self._now_ms()
        for spec in tasks:
            # A task with dependencies may be blocked first, so it counts towards its queue.
            is_scheduled = (spec.delay_ms or spec.schedule_at_ms > now_ms) and not spec.dependencies
            queue = SCHEDULE if self._has_schedule and is_scheduled else spec.queue
            batches.setdefault(queue, []).append(spec)
        return batches

    def problems(self) -> tuple[str, ...]:
        """Describe the queues that refused tasks and still have no space for them, and a full broker."""
        self._rejected = {queue: new for queue, new in self._rejected.items() if new > self.room(queue)}
        return tuple(map(self._describe, self._rejected | ({BROKER: 1} if self.is_broker_full else {})))

    @property
    def is_broker_full(self) -> bool:
        return self.room(BROKER) <= 0

    @property
    def is_refusing(self) -> bool:
        """Whether the broker is full, or still has no room for the last batch that it refused."""
        return self.room(BROKER) < self._rejected.get(BROKER, 1)

    def on_elected(self) -> None:
        if self._has_schedule and self._queue_max:
            self._overfull = {queue for queue in self._state.queue_types_by_queue if self._excess(queue)}

    def on_applied(self, outcome: ApplyResult) -> None:
        """Note the queues that tasks took over their limit by becoming due."""
        self._depths.update()
        if self._has_schedule and self._queue_max:
            queues = {task.policy.queue_type.queue for task in outcome.changed if task.state == PENDING}
            self._overfull = set(filter(self._excess, self._overfull | queues))
        self.publish_usage()

    def room(self, queue: str) -> int:
        """Return how many more waiting tasks fit in a queue, which is negative if it is over its limit."""
        limit = self._limits.get(queue, self._queue_max)
        room = limit - self._depth(queue) if limit else INT_MAX
        if queue == BROKER and self._quota != INT_MAX:
            return min(room, self._quota - self._quota_depth())
        return room

    def _depth(self, queue: str) -> int:
        if queue == BROKER:
            return self.broker_depth
        if queue == SCHEDULE:
            return self._cluster.scheduled - self._usage.scheduled + self._own_scheduled()
        return self._depths.of(queue) + self._reserved.get(queue, 0)

    def _excess(self, queue: str) -> int:
        return max(0, self._depths.of(queue) - self.limit(queue))

    def _describe(self, queue: str) -> str:
        if queue == BROKER and self.room(BROKER) == self._quota - self._quota_depth():
            return self._describe_quota()
        limit = self._limits.get(queue, self._queue_max)
        usage = f"{self._depth(queue):,} of {limit:,} tasks"
        if queue in (BROKER, SCHEDULE) and self._namespace != DEFAULT_NAMESPACE:
            usage = f"all namespaces share a limit of {limit:,}"  # the depth includes the others' tasks
        if queue == BROKER:
            where = " in all namespaces" if self._cluster.waiting > self._usage.waiting else ""
            remedy = "add workers or raise broker.queue_depth_threshold"
            return f"too many tasks are waiting{where} ({usage}); {remedy}"
        if queue == SCHEDULE:
            return f"too many tasks are scheduled ({usage}); submit later or raise broker.max_scheduled_tasks"
        return f"queue {queue!r} is full ({usage}); add workers or raise broker.max_queue_depth"

    def _describe_quota(self) -> str:
        return (
            f"the namespace {self._namespace!r} is full ({self._quota_depth():,} of {self._quota:,}"
            f" waiting tasks); add workers or {self._quota_remedy()}"
        )

    def _quota_remedy(self) -> str:
        return f"run `tq-admin namespaces set {self._namespace} --max-waiting N`"
