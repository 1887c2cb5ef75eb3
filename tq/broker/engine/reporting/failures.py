"""An in-memory list of the most recent failed attempts, seeded at start from the newest dead letters.

Each release has its own list too, so that other failures do not crowd out its own. A chain or group that
only passed on the failure of a member is left out.
"""

from collections import deque
from collections.abc import Iterable
from heapq import merge
from itertools import islice

from tq.broker.engine.commit.codec import unpack_attempt, unpack_ended
from tq.broker.engine.queries.error_text import summary_line
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import INDEX_CLASS, MachineState
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.messages import Failure, Failures
from tq.model.limits import FAILURES_MAX, RELEASES_MAX
from tq.model.task import DEAD_LETTER, Cause

NO_ATTEMPT = -1
"""The cause reported for a task whose dependency failed."""

INTENTIONAL = frozenset({Cause.RELEASED, Cause.SNOOZED, Cause.CANCELLED})
"""Intentional outcomes, which are not failures."""


class RecentFailures:
    def __init__(self) -> None:
        self._failures: deque[Failure] = deque(maxlen=FAILURES_MAX)
        self._by_release: dict[str, deque[Failure]] = {}
        """The recent failures of each release. The release that failed most recently comes last."""

    def record(self, outcome: ApplyResult, notable: Iterable[LiveTask], now_ms: int) -> None:
        """Record an entry's failures. notable: finished tasks, including all dead letters."""
        attempted = {task.seq for task, _ in outcome.attempts}
        for task, attempt in outcome.attempts[-FAILURES_MAX:]:
            if attempt.cause not in INTENTIONAL:
                self._add(
                    task.task_id,
                    task.policy.queue_type,
                    task.state,
                    (attempt.number, attempt.worker_id, attempt.cause, attempt.error, attempt.ended_ms),
                    attempt.release,
                )
        for task in notable:
            if task.state == DEAD_LETTER and task.seq not in attempted:
                record = outcome.archived.get(task.task_id)
                if record is not None and record.cause_id:
                    continue
                reason = record.reason if record is not None else ""
                self._add(
                    task.task_id,
                    task.policy.queue_type,
                    task.state,
                    (task.attempts, "", NO_ATTEMPT, reason, now_ms),
                )

    def latest(self, limit: int, release: str = "") -> Failures:
        failures = self._by_release.get(release, deque()) if release else self._failures
        return Failures(tuple(islice(reversed(failures), limit)))

    def load(self, store: Store, state: MachineState) -> None:
        """Seed the list with up to FAILURES_MAX stored dead letters."""
        state_class = INDEX_CLASS[DEAD_LETTER]
        scans = [
            store.scan(Table.INDEX, *keys.index_range(state_class, queue_type.number), reverse=True)
            for queue_type in state.queue_types.values()
            if queue_type.counts[DEAD_LETTER]
        ]
        newest = merge(*scans, key=lambda row: keys.index_of(row[0])[2], reverse=True)
        found = []
        for _, task_id in islice(newest, FAILURES_MAX):
            value = store.get(Table.ENDED, task_id)
            if value is None:
                continue
            record = unpack_ended(value)
            if record.cause_id and not record.attempts:
                continue
            row = store.get(Table.ATTEMPT, keys.attempt_key(record.seq, record.attempts))
            cause, error, release = NO_ATTEMPT, record.reason, ""
            if row is not None:
                attempt = unpack_attempt(row)
                cause, error, release = attempt.cause, attempt.error, attempt.release
            details = (record.attempts, record.worker_id, cause, error, record.ended_ms)
            queue_type = state.queue_types_by_number[record.queue_type]
            found.append((record.ended_ms, task_id, queue_type, details, release))
        for _, task_id, queue_type, details, release in sorted(found, key=lambda one: one[0]):
            self._add(task_id, queue_type, DEAD_LETTER, details, release)

    def _add(
        self,
        task_id: bytes,
        queue_type: ReadyQueue,
        task_state: int,
        details: tuple[int, str, int, str, int],
        release: str = "",
    ) -> None:
        """Record a failure. details: (attempt number, worker id, cause, error, timestamp)"""
        number, worker_id, cause, error, at_ms = details
        line = summary_line(error)
        queue, task_type = queue_type.queue, queue_type.task_type
        failure = Failure(
            at_ms, task_id, task_type, queue, task_state, number, worker_id, cause, line, release
        )
        self._failures.append(failure)
        if release:
            own = self._by_release.pop(release, None) or deque(maxlen=FAILURES_MAX)
            own.append(failure)
            self._by_release[release] = own
            if len(self._by_release) > RELEASES_MAX:
                del self._by_release[next(iter(self._by_release))]
