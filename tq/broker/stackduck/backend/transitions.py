"""Pure state transitions at the end of an attempt, following StackDuck's rules where it has any."""

from typing import NamedTuple

from tq.broker.stackduck.model.enqueue import retry_delay_s
from tq.broker.stackduck.model.stored import (
    CANCELLED,
    COMPLETED,
    FAILED,
    QUEUED,
    StoredJob,
    dead_letter,
    exhausted_reason,
)
from tq.messages import SettleItem
from tq.model.task import CRASH_LIMIT, Cause

KEEP, FORGET, ONCE_MORE = 0, -1, 1
"""How the end of an attempt changes a job's count of lost workers: not at all, to 0, or by one."""


class Transition(NamedTuple):
    """The updated job and its dead-letter entry, if any."""

    job: StoredJob
    letter: str = ""
    lost: int = KEEP

    @property
    def requeues(self) -> bool:
        return self.job.status == QUEUED


def apply_outcome(
    job: StoredJob, *, cause: int, now_us: int, error: str = "", delay_ms: int = -1, lost: int = 0
) -> Transition:
    """Apply an attempt's outcome. `lost` counts earlier lost workers; `delay_ms` is as in `SettleItem`.

    Errors and timeouts use retries. A lost worker does not, but the third dead-letters the job. Releases and
    snoozes are free, except a snooze with an error: that is StackDuck's RetryJob, which counts but has no
    limit.
    """
    if cause == Cause.DONE:
        return Transition(job._replace(status=COMPLETED, completed_us=now_us, updated_us=now_us), lost=FORGET)
    if cause == Cause.CANCELLED:
        return Transition(job._replace(status=CANCELLED, completed_us=now_us, updated_us=now_us), lost=FORGET)
    if cause in (Cause.ERROR, Cause.TIMEOUT):
        if job.retries < job.retries_max:
            return Transition(_retried(job, now_us, _delay_ms(job, delay_ms), error))
        return _dead_lettered(job, now_us, error, exhausted_reason(job, error))
    if cause in (Cause.CRASH, Cause.LEASE_LOST):
        if lost + 1 >= CRASH_LIMIT:
            reason = f"it crashed or lost its worker {CRASH_LIMIT} times; the last time: {error or 'no text'}"
            return _dead_lettered(job, now_us, reason, reason)
        return Transition(_requeued(job, now_us), lost=ONCE_MORE)
    if cause == Cause.SNOOZED:
        delay_ms = _delay_ms(job, delay_ms)
        if error:
            return Transition(_retried(job, now_us, delay_ms, error))
        return Transition(_requeued(job, now_us)._replace(scheduled_us=now_us + delay_ms * 1000))
    if cause == Cause.RELEASED:
        later = now_us + delay_ms * 1000 if delay_ms > 0 else job.scheduled_us
        return Transition(_requeued(job, now_us)._replace(scheduled_us=later))
    return _dead_lettered(job, now_us, error, f"fatal: {error}")


def delay_of(job: StoredJob, item: SettleItem) -> int:
    """Return the delay before a job's next attempt, given its worker's report. See `apply_outcome`."""
    return max(item.delay_ms, _delay_ms(job, -1)) if item.awaits_retry else item.delay_ms


def revived(job: StoredJob, *, now_us: int, max_retries: int) -> StoredJob:
    """Reset a finished job for a manual retry, keeping its last error. `max_retries` -1 keeps its value."""
    return job._replace(
        status=QUEUED,
        retry_count=0,
        max_retries=job.retries_max if max_retries < 0 else max_retries,
        scheduled_us=now_us,
        started_us=None,
        completed_us=None,
        updated_us=now_us,
    )


def _delay_ms(job: StoredJob, delay_ms: int) -> int:
    return delay_ms if delay_ms >= 0 else retry_delay_s(job.delay_s, job.retries) * 1000


def _retried(job: StoredJob, now_us: int, delay_ms: int, error: str) -> StoredJob:
    return _requeued(job, now_us)._replace(
        retry_count=job.retries + 1, scheduled_us=now_us + delay_ms * 1000, error_message=error
    )


def _requeued(job: StoredJob, now_us: int) -> StoredJob:
    return job._replace(status=QUEUED, started_us=None, updated_us=now_us)


def _dead_lettered(job: StoredJob, now_us: int, error: str, reason: str) -> Transition:
    ended = job._replace(status=FAILED, error_message=error, completed_us=now_us, updated_us=now_us)
    return Transition(ended, dead_letter(job, reason=reason, failed_us=now_us), FORGET)
