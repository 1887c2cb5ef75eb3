"""The task model: states, limits, the submitted form (TaskSpec) and the reported form (TaskView)."""

from __future__ import annotations

from enum import IntEnum, IntFlag
from typing import Annotated, NamedTuple, TypeAlias

from tq.bounds import Bounds, Columns, EpochMs, IntOrUnset, LongText, Option, OptionKind, Since, Uuid
from tq.limits import PAYLOAD_BYTES_MAX as PAYLOAD_BYTES_MAX
from tq.retry import DEFAULT_RETRY, DelayMs, RetryPolicy

NAME_CHARS_MAX = 255
PRIORITY_MAX = 255
PRIORITY_HIGH_MIN, PRIORITY_NORMAL_MIN = 200, 100
DEFAULT_QUEUE = "default"
DEFAULT_PRIORITY = 150
DEFAULT_TIMEOUT_MS = 300_000
TIMEOUT_MS_MAX = 30 * 24 * 3600 * 1000
LEASE_SLACK_MS = 5_000
SLACK_DIVISOR = 10
"""Workers enforce the timeout. The broker expires the lease LEASE_SLACK_MS plus a tenth of the timeout later,
because log time can run up to 10 % fast after the wall clock steps forward.
"""
DEFAULT_MAX_RETRIES = 3
RETRIES_MAX = 1000
DEPENDENCIES_MAX = 1000
METADATA_BYTES_MAX = 64 * 1024
UNIQUE_KEY_CHARS_MAX = 255
ERROR_CHARS_MAX = 16 * 1024
"""Longer error texts are truncated, with a marker."""
CRASH_LIMIT = 3
"""A task is dead-lettered after crashing this many workers."""
ATTEMPTS_SHOWN_MAX = 100
LIMIT_SIZE_MAX = 1_000_000
"""The largest concurrency, rate count, burst and queue weight."""
RATE_PERIOD_MS_MAX = 30 * 24 * 3600 * 1000

Name: TypeAlias = Annotated[str, Bounds(1, NAME_CHARS_MAX)]
NameOrEmpty: TypeAlias = Annotated[str, Bounds(0, NAME_CHARS_MAX)]
PriorityValue: TypeAlias = Annotated[int, Bounds(0, PRIORITY_MAX)]
TimeoutMs: TypeAlias = Annotated[int, Bounds(1, TIMEOUT_MS_MAX)]
LimitSize: TypeAlias = Annotated[int, Bounds(0, LIMIT_SIZE_MAX)]
RatePeriodMs: TypeAlias = Annotated[int, Bounds(1, RATE_PERIOD_MS_MAX)]
RateBurst: TypeAlias = Annotated[int, Bounds(1, LIMIT_SIZE_MAX)]
ErrorText: TypeAlias = Annotated[str, Bounds(0, ERROR_CHARS_MAX, multiline=True, truncate=True)]
_Dependencies: TypeAlias = Annotated[tuple[Uuid, ...], Bounds(0, DEPENDENCIES_MAX, distinct=True)]
_SINCE_2 = Since(2, cluster_version=2)


class Priority(IntEnum):
    """Named priorities. Any integer from 0 to 255 is valid; higher runs first."""

    LOW = 50
    NORMAL = 150
    HIGH = 200


class State(IntEnum):
    """Task states; the last four are final.

    The set is closed, because released clients fail on other numbers. Put finer detail in `state_reason`.
    """

    SCHEDULED = 1
    BLOCKED = 2
    PENDING = 3
    IN_PROGRESS = 4
    RETRYING = 5
    COMPLETED = 6
    DEAD_LETTER = 7
    CANCELLED = 8
    EXPIRED = 9


# Plain integers for hot paths, where enum member access is too slow.
SCHEDULED, BLOCKED, PENDING, IN_PROGRESS, RETRYING = 1, 2, 3, 4, 5
COMPLETED, DEAD_LETTER, CANCELLED, EXPIRED = 6, 7, 8, 9

LIVE_STATES = (SCHEDULED, BLOCKED, PENDING, IN_PROGRESS, RETRYING)
ENDED_STATES = (COMPLETED, DEAD_LETTER, CANCELLED, EXPIRED)

STATUS_OF_STATE: dict[int, str] = {
    SCHEDULED: "scheduled",
    BLOCKED: "blocked",
    PENDING: "pending",
    IN_PROGRESS: "in_progress",
    RETRYING: "failed",
    COMPLETED: "completed",
    DEAD_LETTER: "dead_letter",
    CANCELLED: "cancelled",
    EXPIRED: "expired",
}
"""The public status string of each state. `failed` means that the task is waiting for a retry."""
STATE_OF_STATUS: dict[str, int] = {word: state for state, word in STATUS_OF_STATE.items()} | {
    "retrying": RETRYING
}

LEGAL_TRANSITIONS: dict[int, frozenset[int]] = {
    SCHEDULED: frozenset({SCHEDULED, PENDING, BLOCKED, CANCELLED, EXPIRED, DEAD_LETTER}),
    BLOCKED: frozenset({PENDING, SCHEDULED, COMPLETED, CANCELLED, EXPIRED, DEAD_LETTER}),
    PENDING: frozenset({IN_PROGRESS, SCHEDULED, CANCELLED, EXPIRED}),
    IN_PROGRESS: frozenset({PENDING, SCHEDULED, BLOCKED, RETRYING, COMPLETED, DEAD_LETTER, CANCELLED}),
    RETRYING: frozenset({PENDING, CANCELLED, EXPIRED}),
    COMPLETED: frozenset(),
    DEAD_LETTER: frozenset({PENDING}),
    CANCELLED: frozenset({PENDING}),
    EXPIRED: frozenset(),
}
"""Allowed successors of each state. Only a manual retry leaves a final state.

A debounced send postpones a scheduled or pending task. A chain or group is blocked until it ends, and so is a
task that waits for a call or signal.
"""


def lease_ms(timeout_ms: int) -> int:
    """Return the lease duration for an attempt with this timeout."""
    return timeout_ms + timeout_ms // SLACK_DIVISOR + LEASE_SLACK_MS


class FlowSpec(NamedTuple):
    """A task's flow control, with its keys evaluated. Encoded as an array in field order.

    concurrency, rate_count, debounce_ms: 0 turns the feature off.
    concurrency_name, rate_name: shares the limit between task types; empty means the task type.
    is_ordered: keep the concurrency key between attempts. Needs a concurrency of 1.
    fair_key: keys of one queue and priority take turns; empty for none.
    debounce_max_wait_ms: the longest postponement after the first send; 0 for no limit.
    """

    concurrency: LimitSize = 0
    concurrency_key: NameOrEmpty = ""
    concurrency_name: NameOrEmpty = ""
    is_ordered: bool = False
    rate_count: LimitSize = 0
    rate_period_ms: RatePeriodMs = 1_000
    rate_burst: RateBurst = 1
    rate_key: NameOrEmpty = ""
    rate_name: NameOrEmpty = ""
    fair_key: NameOrEmpty = ""
    debounce_ms: DelayMs = 0
    debounce_key: NameOrEmpty = ""
    debounce_max_wait_ms: DelayMs = 0


class Limit(IntFlag):
    """The options that hold a task back or merge it with another, which its sender must set."""

    CONCURRENCY = 1
    RATE = 2
    FAIR_BY = 4
    DEBOUNCE = 8
    UNIQUE = 16

    @property
    def labels(self) -> list[str]:
        return [str(each.name).lower() for each in self]


class TaskSpec(NamedTuple):
    """A task to submit. Encoded as an array in field order, on the wire and in the log.

    task_id: generated by the client, which makes submits idempotent.
    schedule_at_ms: earliest dispatch time; 0 means now.
    delay_ms: the same, relative to arrival at the broker. Set at most one of the two.
    timeout_ms: timeout of one attempt.
    retry: None means DEFAULT_RETRY.
    dependencies: existing tasks, or earlier tasks of the same batch.
    expires_at_ms: the task expires if it has not started by then; 0 means never.
    unique_key: deduplication key. A submit returns the task that has this key if that task is unfinished or
    younger than its `unique_ttl_ms`.
    result_ttl_ms: how long the task is kept after it completes, and at least `unique_ttl_ms`; 0 means the
    broker's retention.
    """

    task_id: Uuid
    task_type: Name
    payload: bytes = b""
    queue: Annotated[Name, Option("queue")] = DEFAULT_QUEUE
    priority: Annotated[PriorityValue, Option("priority")] = DEFAULT_PRIORITY
    schedule_at_ms: Annotated[EpochMs, Option("schedule_at", OptionKind.TIMESTAMP)] = 0
    delay_ms: Annotated[DelayMs, Option("delay", OptionKind.DURATION, shortest_ms=0)] = 0
    timeout_ms: Annotated[TimeoutMs, Option("timeout", OptionKind.DURATION)] = DEFAULT_TIMEOUT_MS
    max_retries: Annotated[int, Bounds(0, RETRIES_MAX), Option("max_retries")] = DEFAULT_MAX_RETRIES
    retry: Annotated[RetryPolicy | None, Option("retry", OptionKind.RETRY)] = None
    dependencies: Annotated[_Dependencies, Option("dependencies", OptionKind.IDS)] = ()
    expires_at_ms: Annotated[EpochMs, Option("expires_at", OptionKind.TIMESTAMP)] = 0
    unique_key: Annotated[str, Bounds(0, UNIQUE_KEY_CHARS_MAX), Option("unique_key")] = ""
    unique_ttl_ms: Annotated[DelayMs, Option("unique_ttl", OptionKind.DURATION)] = 0
    # The default is never mutated; sharing it saves an allocation per task.
    metadata: Annotated[dict[str, str], Option("metadata", OptionKind.METADATA)] = {}  # noqa: RUF012
    result_ttl_ms: Annotated[DelayMs, Option("result_ttl", OptionKind.DURATION), _SINCE_2] = 0
    flow: Annotated[FlowSpec | None, Option("flow", OptionKind.FLOW, label="flow control"), _SINCE_2] = None

    @property
    def retry_policy(self) -> RetryPolicy:
        return self.retry or DEFAULT_RETRY


class EndedTask(NamedTuple):
    """A finished task to import. Encoded as an array in field order, on the wire and in the log.

    failures: failed attempts; a completed task had one more attempt than this.
    created_ms, started_ms, ended_ms: 0 if unknown. A future time counts as now.
    Fields shared with TaskSpec apply if the task is retried.
    """

    task_id: Uuid
    task_type: Name
    state: Annotated[int, Bounds(COMPLETED, EXPIRED)]
    payload: bytes = b""
    result: bytes = b""
    error: ErrorText = ""
    queue: Name = DEFAULT_QUEUE
    priority: PriorityValue = DEFAULT_PRIORITY
    timeout_ms: TimeoutMs = DEFAULT_TIMEOUT_MS
    max_retries: Annotated[int, Bounds(0, RETRIES_MAX)] = DEFAULT_MAX_RETRIES
    retry: RetryPolicy | None = None
    failures: Annotated[int, Bounds(0, RETRIES_MAX + 1)] = 0
    worker_id: NameOrEmpty = ""
    created_ms: EpochMs = 0
    started_ms: EpochMs = 0
    ended_ms: EpochMs = 0
    metadata: dict[str, str] = {}  # noqa: RUF012  never mutated


class Cause(IntEnum):
    """Why an attempt ended. Only ERROR and TIMEOUT use a retry. Like State, the set is closed."""

    DONE = 0
    ERROR = 1
    """The handler raised."""
    TIMEOUT = 2
    """The handler exceeded the task's timeout."""
    CRASH = 3
    """The process that ran it died."""
    LEASE_LOST = 4
    """The worker missed its heartbeats or stayed disconnected beyond the grace period."""
    RELEASED = 5
    """A draining worker requeued the task."""
    CANCELLED = 6
    SNOOZED = 7
    """The handler rescheduled the task."""
    FATAL = 8
    """The handler reported a non-retryable error."""


class Counters(NamedTuple):
    """A task's attempts, counted by cause."""

    errors: int = 0
    timeouts: int = 0
    crashes: int = 0
    leases_lost: int = 0
    releases: int = 0
    snoozes: int = 0


NO_COUNTERS = Counters()


class Attempt(NamedTuple):
    """One run of a task, numbered from 1. `token` is the fencing token; `ended_ms` is 0 while running."""

    number: int
    worker_id: str
    token: int
    started_ms: int
    ended_ms: int = 0
    cause: int = Cause.DONE
    error: LongText = ""


class TaskView(NamedTuple):
    """A task as reported to clients. Encoded as an array in field order.

    state_reason: why the task is waiting, or why it finished.
    retry_count: retries used so far.
    result, payload: None if absent or not requested.
    payload_bytes, result_bytes: sizes, even if the data was not requested; -1 if absent or not loaded.
    progress: the latest report of a running task.
    metadata: empty in lists.
    result_ttl_ms: 0 if the broker's retention applies.
    arguments: a one-line summary of the payload, in search results and in lists that ask for it.
    flow: None if it completed before cluster version 3. Its debounce ends when the task first starts.
    run_id: the top-level task, chain or group that it is part of; None if it has no parent.
    cause_id: for a dead letter that only passed on a failure from below, the root cause.
    """

    task_id: Uuid
    task_type: str
    queue: str
    state: int
    state_reason: LongText
    priority: int
    created_ms: int
    updated_ms: int
    schedule_at_ms: int
    timeout_ms: int
    max_retries: int
    retry_count: int
    worker_id: str
    result: bytes | None = None
    error: LongText = ""
    attempts: tuple[Attempt, ...] = ()
    counters: Counters = NO_COUNTERS
    payload: bytes | None = None
    payload_bytes: IntOrUnset = -1
    started_ms: int = 0
    ended_ms: int = 0
    token: int = 0
    expires_at_ms: int = 0
    retry: RetryPolicy = DEFAULT_RETRY
    dependencies: tuple[Uuid, ...] = ()
    unique_key: str = ""
    metadata: dict[str, str] = {}  # noqa: RUF012  never mutated
    progress: Annotated[tuple[int, LongText], Columns("permille", "text")] | None = None
    result_bytes: IntOrUnset = -1
    result_ttl_ms: int = 0
    arguments: str = ""
    flow: FlowSpec | None = None
    run_id: Annotated[Uuid | None, Since(3)] = None
    cause_id: Annotated[Uuid | None, Since(3)] = None

    @property
    def status(self) -> str:
        """The public status string."""
        return STATUS_OF_STATE[self.state]

    @property
    def has_ended(self) -> bool:
        return self.state >= COMPLETED
