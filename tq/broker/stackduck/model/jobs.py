"""Converts tasks to the jobs and notification types that StackDuck consumers receive."""

from typing import NamedTuple

from tq.broker.stackduck.model.enqueue import (
    DEFAULT_DELAY_S,
    DELAY_KEY,
    ERROR_KEY,
    SCHEDULED_KEY,
    retry_delay_s,
)
from tq.broker.stackduck.model.names import job_type_of
from tq.broker.stackduck.model.payloads import NormalisedJson, normalise
from tq.messages import Delivery
from tq.model.ids import to_text
from tq.model.task import PRIORITY_HIGH_MIN, PRIORITY_NORMAL_MIN, Cause, TaskView

EXISTING, NEW, RETRY = "ExistingJob", "NewJob", "RetryJob"
"""Notification types: queued before the consumer connected, new, and retried or scheduled."""
STATUS = "Queued"
"""The status of every delivered job: StackDuck sends the job as it was queued."""
REFUSAL = "Job Error: Failed to insert job into Postgres: "
"""Prefix of an enqueue error. Clients match on it, so both backends use it."""

UNCHECKED = "Failed to check existing jobs"
"""Message of the INTERNAL status that ends a stream when the initial backlog cannot be read."""


class Job(NamedTuple):
    """The fields of a GrpcJob, in order. Times are Unix seconds; 0 means unset."""

    id: str
    job_type: str
    payload: str
    status: str
    priority: int
    retry_count: int
    max_retries: int
    error_message: str
    delay: int
    scheduled_at: int
    started_at: int
    completed_at: int
    created_at: int
    updated_at: int


def job_of(task: Delivery) -> Job:
    """Build a job for its first delivery. Raises ValueError if the payload is not UTF-8 JSON."""
    created_at = task.created_ms // 1000
    return Job(
        to_text(task.task_id),
        job_type_of(task.task_type),
        task.payload.decode() if type(task.payload) is NormalisedJson else normalise(task.payload.decode()),
        STATUS,
        priority_of(task.priority),
        0,
        task.max_retries,
        task.metadata.get(ERROR_KEY, ""),
        delay_of(task),
        _number(task.metadata.get(SCHEDULED_KEY)),
        0,
        0,
        created_at,
        created_at,
    )


def retried(job: Job, view: TaskView) -> Job:
    """Add the retry count, last error and retry times from the task's history."""
    ended = [attempt for attempt in view.attempts if attempt.ended_ms]
    failed = [attempt for attempt in ended if attempt.error]
    last_ms = ended[-1].ended_ms if ended else 0
    scheduled_at = job.scheduled_at
    if view.retry_count and last_ms:
        scheduled_at = last_ms // 1000 + retry_delay_s(job.delay, view.retry_count - 1)
    return job._replace(
        retry_count=view.retry_count,
        error_message=failed[-1].error if failed else view.error or job.error_message,
        scheduled_at=scheduled_at,
        updated_at=last_ms // 1000 or job.created_at,
    )


def was_tried(view: TaskView) -> bool:
    """Whether an earlier attempt ended. A released lease does not count as an attempt."""
    return any(attempt.ended_ms and attempt.cause != Cause.RELEASED for attempt in view.attempts)


def notification_of(task: Delivery, *, is_backlog: bool, was_tried: bool) -> str:
    """The notification type. `is_backlog` is true while the stream sends its initial backlog."""
    if is_backlog:
        return EXISTING
    return RETRY if was_tried or SCHEDULED_KEY in task.metadata else NEW


def priority_of(priority: int) -> int:
    if priority >= PRIORITY_HIGH_MIN:
        return 1
    return 2 if priority >= PRIORITY_NORMAL_MIN else 3


def delay_of(task: Delivery | TaskView) -> int:
    """The base retry delay in seconds."""
    return _number(task.metadata.get(DELAY_KEY)) or DEFAULT_DELAY_S


def _number(text: str | None) -> int:
    """Parse a metadata value. Any client can write one, so an invalid number counts as unset."""
    return int(text) if text and text.isascii() and text.isdigit() and len(text) < 12 else 0
