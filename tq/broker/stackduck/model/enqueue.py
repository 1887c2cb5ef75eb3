"""Converts an EnqueueJob request to a task, with StackDuck's validation and defaults."""

import re
from datetime import UTC, datetime, timedelta

from tq.broker.stackduck.model.names import QUEUE, task_type_of
from tq.broker.stackduck.model.payloads import InvalidJson, normalise
from tq.errors import BadRequest
from tq.model.limits import TIME_MS_MAX
from tq.model.retry import EXPONENTIAL, RetryPolicy
from tq.model.task import TaskSpec

PRIORITY_OF = {1: 200, 2: 150, 3: 50}
"""StackDuck priority (1 is highest) to tq's high, normal and low."""
DEFAULT_PRIORITY = 2
DEFAULT_DELAY_S, DELAY_S_MAX = 30, 3_600
DEFAULT_MAX_RETRIES, MAX_RETRIES_MAX = 2, 3
LEASE_MS = 1_800_000
"""The attempt timeout. StackDuck records the same 30 minutes but never enforces them."""
DELAY_KEY, SCHEDULED_KEY = "stackduck.delay", "stackduck.scheduled_at"
"""Metadata keys for job fields that tasks lack. Values are in seconds."""
ERROR_KEY = "stackduck.error"
"""Metadata key for an error from before the task's first attempt: it was adopted, or retried manually."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_RFC_3339 = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)[Tt ](\d\d):(\d\d):(\d\d)(?:\.(\d+))?(?:[Zz]|([+-])(\d\d):(\d\d))", re.ASCII
)


def task_of(
    job_id: bytes,
    *,
    job_type: str,
    payload: str,
    priority: int,
    delay: int,
    max_retries: int,
    scheduled_at: str,
) -> TaskSpec:
    """Build the task. Raises BadRequest with StackDuck's message; the payload is checked before the time."""
    try:
        text = normalise(payload)
    except InvalidJson as error:
        raise BadRequest(f"Invalid JSON payload: {error}") from None
    schedule_at_ms = parse_timestamp_ms(scheduled_at) if scheduled_at.strip() else 0
    delay_s = delay if 1 <= delay <= DELAY_S_MAX else DEFAULT_DELAY_S
    metadata = {}
    if delay_s != DEFAULT_DELAY_S:
        metadata[DELAY_KEY] = str(delay_s)
    if schedule_at_ms:
        metadata[SCHEDULED_KEY] = str(schedule_at_ms // 1000)
    return TaskSpec(
        job_id,
        task_type_of(job_type),
        text.encode(),
        QUEUE,
        PRIORITY_OF.get(priority, PRIORITY_OF[DEFAULT_PRIORITY]),
        # The broker rejects times before 1970, and any past time has the same effect.
        schedule_at_ms=min(max(schedule_at_ms, 1), TIME_MS_MAX) if schedule_at_ms else 0,
        timeout_ms=LEASE_MS,
        max_retries=max_retries if 0 <= max_retries <= MAX_RETRIES_MAX else DEFAULT_MAX_RETRIES,
        retry=_DEFAULT_RETRY if delay_s == DEFAULT_DELAY_S else retry_policy(delay_s),
        metadata=metadata,
    )


def retry_policy(delay_s: int) -> RetryPolicy:
    """StackDuck's backoff: delay * 2^n seconds, capped at one hour, without jitter."""
    return RetryPolicy(EXPONENTIAL, delay_s * 1000, 2_000, DELAY_S_MAX * 1000, jitter_permille=0)


_DEFAULT_RETRY = retry_policy(DEFAULT_DELAY_S)


def retry_delay_s(delay_s: int, retry_count: int) -> int:
    """The backoff after `retry_count` earlier retries."""
    return min(delay_s << min(retry_count, DELAY_S_MAX.bit_length()), DELAY_S_MAX)


def parse_timestamp_ms(text: str) -> int:
    """Parse an RFC 3339 timestamp to Unix milliseconds. Raises BadRequest."""
    found = _RFC_3339.fullmatch(text)
    if found is None:
        raise BadRequest(f"Invalid scheduled_at format: {text[:40]!r} is not RFC 3339 with an offset")
    year, month, day, hour, minute, second = (int(each) for each in found.groups()[:6])
    sign, hours, minutes = found[8], int(found[9] or 0), int(found[10] or 0)
    try:
        if hours > 23 or minutes > 59:
            raise ValueError("offset out of range")
        # Treat a leap second as the first second of the next minute.
        leap, second = divmod(second, 60) if second == 60 else (0, second)
        when = datetime(year, month, day, hour, minute, second, tzinfo=UTC) - _EPOCH
    except ValueError as error:
        raise BadRequest(f"Invalid scheduled_at format: {error}") from None
    offset = timedelta(hours=hours, minutes=minutes) * (-1 if sign == "-" else 1)
    fraction_ms = int((found[7] or "")[:3].ljust(3, "0"))
    return (when - offset + timedelta(minutes=leap)) // timedelta(milliseconds=1) + fraction_ms
