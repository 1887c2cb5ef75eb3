"""Converts between tasks and the job records in StackDuck's stores.

A record cannot hold dependencies, unique keys, metadata, custom timeouts or custom retry policies, so tasks
that use them are rejected. A payload that is not JSON is stored as `{"tq:bytes":"<base64>"}` and unwrapped
for tq workers.
"""

import base64
import binascii
import json

from tq.broker.stackduck.model.enqueue import (
    DEFAULT_DELAY_S,
    DELAY_KEY,
    DELAY_S_MAX,
    ERROR_KEY,
    LEASE_MS,
    PRIORITY_OF,
    SCHEDULED_KEY,
    retry_delay_s,
    retry_policy,
)
from tq.broker.stackduck.model.jobs import priority_of
from tq.broker.stackduck.model.names import QUEUE, job_type_of, task_type_of
from tq.broker.stackduck.model.payloads import InvalidJson, NormalisedJson, normalise
from tq.broker.stackduck.model.stored import QUEUED, StoredJob
from tq.errors import BadRequest, Unsupported
from tq.messages import Delivery
from tq.model.limits import TIME_MS_MAX
from tq.model.metadata import LIMITS_OFF, propagated_keys
from tq.model.options import OPTIONS
from tq.model.retry import DEFAULT_RETRY, EXPONENTIAL, RetryPolicy
from tq.model.task import (
    CANCELLED,
    COMPLETED,
    DEAD_LETTER,
    DEFAULT_QUEUE,
    DEFAULT_TIMEOUT_MS,
    ERROR_CHARS_MAX,
    IN_PROGRESS,
    PENDING,
    RETRYING,
    SCHEDULED,
    Attempt,
    Cause,
    TaskSpec,
    TaskView,
)
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE

QUEUES = (QUEUE, DEFAULT_QUEUE)
"""StackDuck has only job types, not queues. Both names refer to all jobs."""
SUPPORTED_OPTIONS = frozenset(
    {"queue", "priority", "schedule_at", "delay", "timeout", "max_retries", "retry", "metadata"}
)
"""The options that a job can hold, some only with certain values. A task that sets another is rejected."""
_UNSUPPORTED = tuple(
    (option.position, option.default, option.label)
    for option in OPTIONS.values()
    if option.name not in SUPPORTED_OPTIONS
)
_METADATA = frozenset({DELAY_KEY, SCHEDULED_KEY, TRACEPARENT, TRACESTATE, LIMITS_OFF})
"""Accepted metadata keys. Only the first two are stored."""
_KEPT_PRIORITIES = frozenset(PRIORITY_OF.values())
_WRAP = "tq:bytes"
_WRAP_START = '{"tq:bytes":"'
STATE_OF = {"completed": COMPLETED, "failed": DEAD_LETTER, "cancelled": CANCELLED, "running": IN_PROGRESS}
"""Task state by lower-case status. Any other status is a waiting job."""


def job_of_task(spec: TaskSpec, now_us: int) -> StoredJob:
    """Build the job record. Raises Unsupported for options that it cannot hold."""
    if option := _unsupported_option(spec):
        raise Unsupported(f"the StackDuck backend does not support {option}")
    delay_s = _delay_s(spec)
    scheduled_us: int | None = None
    if spec.schedule_at_ms or spec.delay_ms:
        scheduled_us = spec.schedule_at_ms * 1000 or now_us + spec.delay_ms * 1000
    return StoredJob(
        spec.task_id,
        job_type_of(spec.task_type),
        payload_text(spec.payload),
        QUEUED,
        priority_of(spec.priority),
        0,
        spec.max_retries,
        None,
        delay_s,
        scheduled_us,
        None,
        None,
        now_us,
        now_us,
    )


def is_rounded(spec: TaskSpec) -> bool:
    """Whether the job only approximates the task: StackDuck has three priorities and no jitter.

    The default retry policy's jitter is ignored.
    """
    return spec.priority not in _KEPT_PRIORITIES or (
        spec.retry is not None and spec.retry.jitter_permille > 0
    )


def _unsupported_option(spec: TaskSpec) -> str:
    """Name an option of the task that a job cannot hold, or return an empty string."""
    if spec.queue not in QUEUES:
        return f"queues other than {QUEUE!r} (or {DEFAULT_QUEUE!r}, the same)"
    for position, default, label in _UNSUPPORTED:
        if spec[position] != default:
            return label
    if spec.timeout_ms not in (DEFAULT_TIMEOUT_MS, LEASE_MS):
        return "timeout_seconds: every attempt has 30 minutes"
    if spec.metadata and spec.metadata.keys() - _METADATA - {*propagated_keys(spec.metadata)}:
        return "metadata"
    return ""


def _delay_s(spec: TaskSpec) -> int:
    """The base retry delay. Raises Unsupported unless the policy, jitter aside, is StackDuck's."""
    policy = spec.retry or DEFAULT_RETRY
    base_s, rest = divmod(policy.base_ms, 1000)
    fits = (
        policy.strategy == EXPONENTIAL
        and policy.factor_permille == 2_000
        and policy.cap_ms == DELAY_S_MAX * 1000
        and not rest
        and 1 <= base_s <= DELAY_S_MAX
    )
    if not fits:
        raise Unsupported(
            "retry: the StackDuck backend supports only delays of base * 2^n seconds, capped at one hour"
        )
    return base_s


def payload_text(payload: bytes) -> str:
    """Return the payload as normalised JSON, wrapping it if necessary."""
    try:
        text = normalise(payload.decode())
    except InvalidJson, UnicodeDecodeError:
        return wrapped(payload)
    if text.startswith(_WRAP_START) and payload_bytes(text) != text.encode():
        return wrapped(text.encode())  # Otherwise it would be mistaken for a wrapper.
    return text


def wrapped(payload: bytes) -> str:
    """Wrap arbitrary bytes in a JSON object."""
    return f'{_WRAP_START}{base64.b64encode(payload).decode()}"}}'


def payload_bytes(text: str) -> bytes:
    """Return the payload for a tq worker, unwrapping it if necessary."""
    if text.startswith(_WRAP_START):
        try:
            found = json.loads(text)
            if len(found) == 1:
                return base64.b64decode(found[_WRAP], validate=True)
        except ValueError, binascii.Error:
            pass
    return NormalisedJson(text.encode())


def check_payload(job: StoredJob) -> None:
    """Raise BadRequest if PostgreSQL would reject the payload."""
    if "\\u0000" in job.payload.replace("\\\\", ""):  # Skip escaped backslashes.
        raise BadRequest("payload: PostgreSQL cannot store \\u0000 in JSON")


def delivery_of(job: StoredJob, *, token: int, timeout_ms: int) -> Delivery:
    metadata: dict[str, str] = {}
    if job.delay_s != DEFAULT_DELAY_S:
        metadata[DELAY_KEY] = str(job.delay_s)
    if job.scheduled_us is not None and job.scheduled_us > 0:
        metadata[SCHEDULED_KEY] = str(job.scheduled_us // 1_000_000)
    if job.error_message and not job.retries:
        metadata[ERROR_KEY] = job.error_message[:ERROR_CHARS_MAX]
    return Delivery(
        job.job_id,
        token,
        task_type_of(job.job_type),
        payload_bytes(job.payload),
        job.retries + 1,
        timeout_ms,
        QUEUE,
        PRIORITY_OF[job.rank],
        ms_of(job.created_us),
        job.retries_max,
        metadata,
    )


def state_of(job: StoredJob, now_us: int) -> int:
    state = STATE_OF.get(job.status.lower())
    if state is not None:
        return state
    if job.due_us > now_us:
        return RETRYING if job.retries else SCHEDULED
    return PENDING


def view_of(job: StoredJob, now_us: int, *, worker_id: str = "", token: int = 0) -> TaskView:
    """Build the task view. A job records only its last failure."""
    state = state_of(job, now_us)
    created_ms, updated_ms = ms_of(job.created_us), ms_of(job.updated_us)
    error = job.error_message or ""
    attempts: tuple[Attempt, ...] = ()
    if job.retries and error:
        ended_ms = updated_ms
        if job.scheduled_us is not None:
            delay_s = retry_delay_s(job.delay_s, job.retries - 1)
            ended_ms = ms_of(job.scheduled_us - delay_s * 1_000_000)
        attempts = (Attempt(job.retries, "", 0, ended_ms, max(ended_ms, 1), Cause.ERROR, error),)
    payload = payload_bytes(job.payload)
    return TaskView(
        job.job_id,
        task_type_of(job.job_type),
        QUEUE,
        state,
        _reason(job, state),
        PRIORITY_OF[job.rank],
        created_ms,
        updated_ms or created_ms,
        ms_of(job.scheduled_us),
        LEASE_MS,
        job.retries_max,
        job.retries,
        worker_id,
        error=error,
        attempts=attempts,
        payload=payload,
        payload_bytes=len(payload),
        started_ms=ms_of(job.started_us),
        ended_ms=ms_of(job.completed_us),
        token=token,
        retry=_policy(job),
    )


def _policy(job: StoredJob) -> RetryPolicy:
    return retry_policy(min(max(job.delay_s, 1), DELAY_S_MAX))


def _reason(job: StoredJob, state: int) -> str:
    if state == DEAD_LETTER:
        return job.error_message or "dead-lettered by StackDuck"
    return {
        PENDING: "waiting for a worker",
        SCHEDULED: "waiting for its scheduled time",
        RETRYING: "failed; waiting to be retried",
        IN_PROGRESS: "running on a worker",
        CANCELLED: "cancelled",
    }.get(state, "")


def ms_of(us: int | None) -> int:
    return 0 if us is None else min(max(us // 1000, 0), TIME_MS_MAX)
