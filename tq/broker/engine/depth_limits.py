"""Optional depth limits per queue and for scheduled tasks, so that one backlog cannot block other work.

The leader checks them before proposing a submit. The broker-wide limit is in `tq.broker.admission.limits`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from tq.broker.backend import ReplyCallback
from tq.broker.machine.state import MachineState
from tq.errors import BadRequest, QueueFull, TqError
from tq.messages import Reply
from tq.task import BLOCKED, PENDING, RETRYING, SCHEDULED, TaskSpec

RETRY_AFTER_MS = 1_000
REPORTED_MAX = 10
"""Full queues named in a health report."""
_SCHEDULE = ""
"""Stands for the scheduled tasks of all queues. No queue has an empty name."""


class DepthLimits:
    def __init__(
        self,
        state: MachineState,
        *,
        queue_max: int,
        scheduled_max: int,
        now_ms: Callable[[], int],
        count_new: Callable[[Sequence[TaskSpec]], int],
    ) -> None:
        """A limit of 0 is off. count_new: returns how many of the tasks are not duplicates."""
        self.is_enabled = bool(queue_max or scheduled_max)
        self._state = state
        self._queue_max = queue_max
        self._scheduled_max = scheduled_max
        self._now_ms = now_ms
        self._count_new = count_new
        self._counted_states = (PENDING, BLOCKED, RETRYING) + (() if scheduled_max else (SCHEDULED,))
        self._in_flight: Counter[str] = Counter()
        self._rejected: dict[str, int] = {}

    @property
    def exempt_tasks(self) -> int:
        """Scheduled tasks that have their own limit and do not count towards the broker's."""
        return self._depth(_SCHEDULE) if self._scheduled_max else 0

    def admit(self, tasks: Sequence[TaskSpec], on_reply: ReplyCallback) -> ReplyCallback | TqError:
        """Reserve space for the whole batch and return a callback that releases it, or return an error."""
        batches: dict[str, list[TaskSpec]] = {}
        now_ms = self._now_ms()
        for spec in tasks:
            # A task with dependencies may be blocked first, so it counts towards its queue.
            is_scheduled = (spec.delay_ms or spec.schedule_at_ms > now_ms) and not spec.dependencies
            batches.setdefault(_SCHEDULE if self._scheduled_max and is_scheduled else spec.queue, []).append(
                spec
            )
        for queue, batch in batches.items():
            # Duplicates add nothing, and a client that resends them must learn that they were accepted.
            if not self._fits(queue, len(batch)) and not self._fits(queue, new := self._count_new(batch)):
                return self._reject(queue, new)
        for queue, batch in batches.items():
            self._in_flight[queue] += len(batch)

        def release(reply: Reply | TqError) -> None:
            for queue, batch in batches.items():
                self._in_flight[queue] -= len(batch)
                if not self._in_flight[queue]:
                    del self._in_flight[queue]
            on_reply(reply)

        return release

    def problems(self) -> tuple[str, ...]:
        """Describe the queues that rejected a submit and still have no space for it."""
        self._rejected = {queue: new for queue, new in self._rejected.items() if not self._fits(queue, new)}
        return tuple(map(self._describe, self._rejected))

    def _limit(self, queue: str) -> int:
        return self._scheduled_max if queue == _SCHEDULE else self._queue_max

    def _depth(self, queue: str) -> int:
        if queue == _SCHEDULE:
            return self._state.totals[SCHEDULED] + self._in_flight[queue]
        kinds = self._state.kinds_by_queue.get(queue, ())
        return (
            sum(kind.counts[one] for kind in kinds for one in self._counted_states) + self._in_flight[queue]
        )

    def _fits(self, queue: str, new: int) -> bool:
        return not new or not self._limit(queue) or self._depth(queue) + new <= self._limit(queue)

    def _reject(self, queue: str, new: int) -> TqError:
        if new > self._limit(queue):
            subject = "scheduled tasks" if queue == _SCHEDULE else f"tasks for queue {queue!r}"
            return BadRequest(
                f"a batch of {new:,} {subject} exceeds the limit of {self._limit(queue):,}; split it"
            )
        self._rejected[queue] = new
        if len(self._rejected) > REPORTED_MAX:
            del self._rejected[next(iter(self._rejected))]
        return QueueFull(self._describe(queue), retry_after_ms=RETRY_AFTER_MS)

    def _describe(self, queue: str) -> str:
        usage = f"{self._depth(queue):,} of {self._limit(queue):,} tasks"
        if queue == _SCHEDULE:
            return f"too many tasks are scheduled ({usage}); submit later or raise broker.max_scheduled_tasks"
        return f"queue {queue!r} is full ({usage}); add workers or raise broker.max_queue_depth"
