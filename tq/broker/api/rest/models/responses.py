"""Response models, used only for OpenAPI. `tq.json_views` builds the bodies, and tests check them against
these.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias

from pydantic import BaseModel, Field, WithJsonSchema

from tq.broker.api.rest.models.requests import Status, Strategy
from tq.broker.auth.permissions import Permission

Id: TypeAlias = Annotated[str, WithJsonSchema({"type": "string", "format": "uuid"})]
Time: TypeAlias = Annotated[str, WithJsonSchema({"type": "string", "format": "date-time"})]
Bytes: TypeAlias = Annotated[str, WithJsonSchema({"type": "string", "contentEncoding": "base64"})]


class ErrorBody(BaseModel):
    """The body of every error. `outcome` says whether to retry."""

    error: str
    code: str
    outcome: Annotated[
        Literal["rejected", "unavailable", "unknown"],
        Field(
            description="rejected: not applied; fix the request. unavailable: not applied; retry. "
            "unknown: possibly applied; retry with the same task_id."
        ),
    ]
    timestamp: Time
    task_ids: list[str] = Field(
        default_factory=list, description="For a submit with an unknown outcome: the task ids, in order."
    )


class SubmittedTask(BaseModel):
    task_id: Id
    status: Status
    created_at: Time


class SubmittedTasks(BaseModel):
    """Task ids in request order. `existing` lists the positions of tasks that already existed."""

    task_ids: list[Id]
    existing: list[int]


class TaskStatus(BaseModel):
    task_id: Id
    status: Status


class RetryPolicyShown(BaseModel):
    strategy: Strategy
    base_seconds: float
    factor: float
    cap_seconds: float
    jitter: float
    delays_seconds: list[float]


class AttemptShown(BaseModel):
    """One attempt. `outcome` is null while it runs."""

    number: int
    worker_id: str
    started_at: Time | None
    ended_at: Time | None
    outcome: str | None
    error: str | None
    fencing_token: int


class Progress(BaseModel):
    fraction: float
    text: str


class CountersShown(BaseModel):
    """Attempts by outcome."""

    errors: int
    timeouts: int
    crashes: int
    leases_lost: int
    releases: int
    snoozes: int


class DecodedValue(BaseModel):
    """A best-effort reading of a payload or result. A `call` is `{"args": [...], "kwargs": {...}}`."""

    format: Literal["call", "msgpack", "json", "text"]
    value: Any


class TaskShown(BaseModel):
    """A task. `state_reason` explains its status.

    The decoded fields are absent from lists, and null for omitted, empty or binary data or more than 64 KiB.
    """

    task_id: Id
    task_type: str
    queue: str
    status: Status
    state_reason: str
    priority: int
    created_at: Time | None
    updated_at: Time | None
    started_at: Time | None
    ended_at: Time | None
    schedule_at: Time | None
    expires_at: Time | None
    timeout_seconds: float
    max_retries: int
    retry_count: int
    retry: RetryPolicyShown
    worker_id: str | None
    result: Bytes | None
    error: str | None
    progress: Progress | None
    attempts: list[AttemptShown]
    counters: CountersShown
    payload: Bytes | None
    payload_bytes: int | None
    result_bytes: int | None
    dependencies: list[Id]
    unique_key: str | None
    metadata: dict[str, str]
    result_ttl: float | None = None
    payload_decoded: DecodedValue | None = None
    result_decoded: DecodedValue | None = None
    arguments: Annotated[str, Field(description="A summary, in searches and with `with_arguments`.")] = ""


class TaskList(BaseModel):
    """A page of tasks. `next_cursor` is null on the last page."""

    tasks: list[TaskShown]
    total: int
    limit: int
    offset: int
    next_cursor: str | None


class Tiers(BaseModel):
    """Waiting tasks of priority 200-255, 100-199 and 0-99."""

    high: int
    normal: int
    low: int


class QueueShown(BaseModel):
    """One queue. unserved: task types with waiting tasks that no connected worker serves."""

    queue: str
    pending: int
    in_progress: int
    scheduled: int
    blocked: int
    retrying: int
    dead_letter: int
    oldest_pending_age_ms: int
    paused: bool
    paused_reason: str
    unserved: list[str]
    in_per_minute: int | None
    out_per_minute: int | None


class TypeShown(BaseModel):
    """A task type in a queue, and the number of connected workers that serve it."""

    task_type: str
    pending: int
    workers: int


class QueueWithTypes(QueueShown):
    task_types: list[TypeShown]


class QueueList(BaseModel):
    queues: list[QueueWithTypes]
    omitted_queues: int = 0


class QueuePaused(BaseModel):
    queue: str
    paused: bool


class StatsShown(BaseModel):
    pending_count: int
    in_progress_count: int
    scheduled_count: int
    blocked_count: int
    retrying_count: int
    completed_count: int
    dead_letter_count: int
    cancelled_count: int
    expired_count: int
    completed_last_hour: int
    failed_last_hour: int
    worker_count: int
    avg_processing_time_ms: int
    oldest_pending_age_ms: int
    queue_depth_by_priority: Tiers
    queues: list[QueueShown]
    durability: str
    omitted_queues: int = 0


class WorkerShown(BaseModel):
    worker_id: str
    session_id: Id
    host: str
    pid: int
    version: str
    status: Literal["active", "draining", "disconnected"]
    capacity: int
    queues: list[str]
    task_types: list[str]
    tasks: list[Id]
    cpu_percent: int
    memory_bytes: int
    last_heartbeat: Time | None
    connected_at: Time | None


class WorkerList(BaseModel):
    workers: list[WorkerShown]


class WorkerDrained(BaseModel):
    worker: str
    sessions: list[Id]
    status: Literal["draining"]


class Me(BaseModel):
    """The caller. `keys_on` is true if authentication is enabled."""

    name: str
    permissions: list[Permission]
    keys_on: bool
    version: str
    node_id: str


class Depths(BaseModel):
    high: list[int | None]
    normal: list[int | None]
    low: list[int | None]


class Percentiles(BaseModel):
    p50: int | None
    p99: int | None


class LatencyShown(BaseModel):
    window_seconds: float
    queue_wait_ms: Percentiles
    run_ms: Percentiles


class SeriesShown(BaseModel):
    """Per-minute values, null if unknown. `failed` counts attempts; `depth` is taken at the minute's end."""

    now: Time
    start: Time
    step_seconds: int
    submitted: list[int | None]
    completed: list[int | None]
    failed: list[int | None]
    depth: Depths
    latency: LatencyShown


class FailureShown(BaseModel):
    """A failure and the status it led to. `outcome` is `dependency` if no attempt ran."""

    at: Time
    task_id: Id
    task_type: str
    queue: str
    status: Status
    attempt: int
    worker_id: str | None
    outcome: str
    error: str | None


class FailureList(BaseModel):
    failures: list[FailureShown]


class DeadLetterGroupShown(BaseModel):
    """Tasks of one type, queue and location whose errors differ only in values such as numbers and ids."""

    fingerprint: str
    task_type: str
    queue: str
    error: str
    count: int
    first_seen: Time
    last_seen: Time
    sample_task_id: Id
    location: str | None = None


class DeadLetterGroups(BaseModel):
    """The groups cover the newest `scanned` dead letters, which is all of them if `complete`."""

    groups: list[DeadLetterGroupShown]
    total: int
    scanned: int
    complete: bool


class ChangedTasks(BaseModel):
    """`skipped` counts missing or ineligible tasks. `next_cursor` is null after the last step."""

    done: int
    skipped: int
    next_cursor: str | None


class MemberShown(BaseModel):
    node_id: str
    address: str
    role: str
    term: int
    commit_index: int
    applied_index: int
    lag: int
    is_self: bool
    is_joining: bool
    client_address: str
    first_index: int
    last_index: int
    snapshot_age_ms: int | None
    version: str
    cluster_version: int
    max_cluster_version: int


class ClusterShown(BaseModel):
    leader: str | None
    members: list[MemberShown]


class HealthShown(BaseModel):
    status: Literal["healthy", "degraded"]
    is_leader: bool
    leader: str | None
    connected_workers: int
    pending_tasks: int
    durability: str
    problems: list[str]
    takes_tasks: bool
    is_disk_full: bool
    is_only_missing_nodes: bool


class Alive(BaseModel):
    status: str


class PurgedTasks(BaseModel):
    """Repeat the request while `more` is true."""

    purged: int
    more: bool
