"""Decides when a worker is held for one task type, and when it is released. Every function is pure.

1. A *peer* is another worker that offers slots for the queue type, is not held, and has failed fewer than
   FAILURES_MIN attempts in a row. It need not have completed any, because its first may take hours.
2. A worker is held while it has failed many more in a row than is usual for some peer: FAILURES_MIN, plus
   twice that peer's own run of failures. So bad input, which every worker meets, raises the threshold.
3. Without a peer nobody is held. That covers a general outage, and the last worker. Only if the others have
   gone, as in a deploy, does a hold last for another ALONE_MS.
4. A held worker is probed at intervals that double, and returns after SUCCESSES_MIN successes in a row.
5. A worker that starts just after a failing one has gone may be that worker restarted. So it begins with one
   failure, and gets no last attempt until it has had a success.
"""

from typing import NamedTuple

FAILURES_MIN = 5
SUCCESSES_MIN = 2
USUAL_FAILURES_MAX = 20
"""The longest run of failures that counts as usual. A longer one was an outage, not bad input."""
FORGOTTEN_SUCCESSES = 100
"""After this many successes in a row, a worker's failures are forgotten, and successes need no tracking."""
PROBE_MS_MIN, PROBE_MS_MAX = 1_000, 60_000
ALONE_MS = 30_000
RESTART_MS = 360_000
"""How soon after a failing worker has gone a new one counts as its restart.

It is longer than the five minutes for which Kubernetes delays a container that keeps exiting.
"""
OUTLASTED_MS = 1_000
"""How long an attempt must run to show that its failing worker has recovered.

It is added to twice the duration of the worker's last failed attempt.
"""

NEVER, UNDECLARED, BY_BROKER, BY_SENDER = range(4)
"""Who retries a failure: nobody; the broker, had the task any retries; the broker; or a framework."""


class Record(NamedTuple):
    """The recent outcomes of one worker session for one task type in one queue."""

    failures: int = 0
    """The number of failures in a row. While the worker is held, a single success does not end the run."""
    successes: int = 0
    usual_failures: int = 0
    """The longest run of failures that has ended in a success."""
    retrier: int = NEVER
    """Who retries the worker's present run of failures: the highest value, from NEVER to BY_SENDER."""
    failed_ms: int = 0
    failed_after_ms: int = 0
    """How long the last failed attempt ran."""
    error: str = ""
    votes: int = 0
    """The vote count with which `error` is tracked as the worker's commonest error (Boyer-Moore)."""
    probe_ms: int = 0
    """When the next probe is due, or 0 if the worker is not held."""
    probe_interval_ms: int = 0
    probe_id: bytes = b""
    """The id of the task that the held worker last got as a probe."""
    alone_until_ms: int = 0
    """When a worker's hold ends because no other serves its task type, or 0 while another does."""
    has_failed_retry: bool = False
    """Whether the present run of failures includes an attempt that was not a task's first."""

    @property
    def is_held(self) -> bool:
        return self.probe_ms > 0


CLEAN = Record()


class Failure(NamedTuple):
    task_id: bytes
    error: str
    retrier: int
    started_ms: int
    ended_ms: int
    is_retry: bool = False


def after_failure(record: Record, failure: Failure) -> Record:
    error = record.error if record.votes else failure.error
    record = record._replace(
        failures=record.failures + 1,
        successes=0,
        retrier=max(record.retrier, failure.retrier),
        failed_ms=failure.ended_ms,
        failed_after_ms=failure.ended_ms - failure.started_ms,
        has_failed_retry=record.has_failed_retry or failure.is_retry,
        error=error,
        votes=record.votes + (1 if error == failure.error else -1),
    )
    if failure.task_id != record.probe_id:
        return record
    interval_ms = min(2 * record.probe_interval_ms, PROBE_MS_MAX)
    return record._replace(
        probe_ms=failure.ended_ms + interval_ms, probe_interval_ms=interval_ms, probe_id=b""
    )


def after_success(record: Record, now_ms: int) -> Record:
    successes = record.successes + 1
    if record.probe_ms and successes < SUCCESSES_MIN:
        return record._replace(successes=successes, probe_ms=min(record.probe_ms, now_ms))
    if successes >= FORGOTTEN_SUCCESSES:
        return CLEAN
    return Record(0, successes, max(record.usual_failures, min(record.failures, USUAL_FAILURES_MAX)))


def left_by(record: Record, now_ms: int) -> Record:
    """Return the record to keep after a failing worker has gone, so that its restart can be recognized."""
    return Record(retrier=record.retrier, failed_ms=now_ms)


def of_successor(left: Record, now_ms: int) -> Record:
    """Return the first record of a worker that may be the restart of a failing one, given what that left."""
    return left._replace(failures=1) if now_ms - left.failed_ms <= RESTART_MS else CLEAN


def outlasting_start_ms(record: Record, now_ms: int) -> int:
    """Return by when a running attempt must have started to show that its worker has recovered, or -1.

    A worker that has such an attempt counts as having no failures. Otherwise one that has recovered from an
    outage would be no peer until its first long task had ended.
    """
    start_ms = now_ms - 2 * record.failed_after_ms - OUTLASTED_MS
    return start_ms if record.failed_ms <= start_ms else -1


def threshold_set_by(record: Record, *, has_outlasted: bool) -> int | None:
    """Return after how many failures in a row another worker is held, compared with this one.

    Returns None if this one is too unhealthy to compare with.
    """
    failures = 0 if has_outlasted else record.failures
    if record.is_held or failures >= FAILURES_MIN:
        return None
    return FAILURES_MIN + 2 * max(failures, record.usual_failures)


def judge(record: Record, threshold: int | None, undecided: int, now_ms: int) -> Record:
    """Hold or release a worker that has just failed, or that is held, and return its new record.

    threshold: the lowest that a peer sets, or None without a peer.
    undecided: its attempts that began no later than its failed ones, and still run. Failures are often
    faster than successes, so these may yet succeed.
    """
    if threshold is None:
        # The failures of a general outage must not count against the worker that recovers last.
        return _returned(record)._replace(failures=min(record.failures, FAILURES_MIN))
    if record.retrier < BY_BROKER:
        threshold += FAILURES_MIN  # no probe may be possible to correct a mistake
    if record.is_held:
        return record._replace(alone_until_ms=0) if record.failures >= threshold else _returned(record)
    if record.failures < threshold + undecided:
        return record
    return record._replace(probe_ms=now_ms + PROBE_MS_MIN, probe_interval_ms=PROBE_MS_MIN)


def judge_alone(record: Record, now_ms: int) -> Record:
    """Update a worker's hold when no other worker serves its task type. A held one is probed at once."""
    if not record.is_held or 0 < record.alone_until_ms <= now_ms:
        return judge(record, None, 0, now_ms)
    if record.alone_until_ms:
        return record
    return record._replace(
        alone_until_ms=now_ms + ALONE_MS,
        probe_ms=min(record.probe_ms, now_ms),
        probe_interval_ms=PROBE_MS_MIN,
    )


def _returned(record: Record) -> Record:
    return record._replace(probe_ms=0, probe_interval_ms=0, probe_id=b"", alone_until_ms=0)
