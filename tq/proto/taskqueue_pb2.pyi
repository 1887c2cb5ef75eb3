import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TaskStatus(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TASK_STATUS_UNSPECIFIED: _ClassVar[TaskStatus]
    TASK_STATUS_SCHEDULED: _ClassVar[TaskStatus]
    TASK_STATUS_BLOCKED: _ClassVar[TaskStatus]
    TASK_STATUS_PENDING: _ClassVar[TaskStatus]
    TASK_STATUS_IN_PROGRESS: _ClassVar[TaskStatus]
    TASK_STATUS_FAILED: _ClassVar[TaskStatus]
    TASK_STATUS_COMPLETED: _ClassVar[TaskStatus]
    TASK_STATUS_DEAD_LETTER: _ClassVar[TaskStatus]
    TASK_STATUS_CANCELLED: _ClassVar[TaskStatus]
    TASK_STATUS_EXPIRED: _ClassVar[TaskStatus]

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONSISTENCY_LEADER: _ClassVar[Consistency]
    CONSISTENCY_LOCAL: _ClassVar[Consistency]
    CONSISTENCY_LINEARIZABLE: _ClassVar[Consistency]
TASK_STATUS_UNSPECIFIED: TaskStatus
TASK_STATUS_SCHEDULED: TaskStatus
TASK_STATUS_BLOCKED: TaskStatus
TASK_STATUS_PENDING: TaskStatus
TASK_STATUS_IN_PROGRESS: TaskStatus
TASK_STATUS_FAILED: TaskStatus
TASK_STATUS_COMPLETED: TaskStatus
TASK_STATUS_DEAD_LETTER: TaskStatus
TASK_STATUS_CANCELLED: TaskStatus
TASK_STATUS_EXPIRED: TaskStatus
CONSISTENCY_LEADER: Consistency
CONSISTENCY_LOCAL: Consistency
CONSISTENCY_LINEARIZABLE: Consistency

class TaskSpec(_message.Message):
    __slots__ = ("task_id", "task_type", "queue", "payload", "priority", "schedule_at", "delay_seconds", "timeout_seconds", "max_retries", "retry", "dependencies", "expires_at", "unique_key", "unique_ttl_seconds", "metadata", "result_ttl_seconds", "concurrency", "rate", "fair_key", "debounce", "concurrency_limits", "rates", "breaker")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPE_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    SCHEDULE_AT_FIELD_NUMBER: _ClassVar[int]
    DELAY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MAX_RETRIES_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    DEPENDENCIES_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    UNIQUE_KEY_FIELD_NUMBER: _ClassVar[int]
    UNIQUE_TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    RESULT_TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    FAIR_KEY_FIELD_NUMBER: _ClassVar[int]
    DEBOUNCE_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_LIMITS_FIELD_NUMBER: _ClassVar[int]
    RATES_FIELD_NUMBER: _ClassVar[int]
    BREAKER_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    task_type: str
    queue: str
    payload: bytes
    priority: int
    schedule_at: _timestamp_pb2.Timestamp
    delay_seconds: float
    timeout_seconds: float
    max_retries: int
    retry: RetryPolicy
    dependencies: _containers.RepeatedScalarFieldContainer[str]
    expires_at: _timestamp_pb2.Timestamp
    unique_key: str
    unique_ttl_seconds: float
    metadata: _containers.ScalarMap[str, str]
    result_ttl_seconds: float
    concurrency: ConcurrencyLimit
    rate: RateLimit
    fair_key: str
    debounce: Debounce
    concurrency_limits: _containers.RepeatedCompositeFieldContainer[ConcurrencyLimit]
    rates: _containers.RepeatedCompositeFieldContainer[RateLimit]
    breaker: Breaker
    def __init__(self, task_id: _Optional[str] = ..., task_type: _Optional[str] = ..., queue: _Optional[str] = ..., payload: _Optional[bytes] = ..., priority: _Optional[int] = ..., schedule_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., delay_seconds: _Optional[float] = ..., timeout_seconds: _Optional[float] = ..., max_retries: _Optional[int] = ..., retry: _Optional[_Union[RetryPolicy, _Mapping]] = ..., dependencies: _Optional[_Iterable[str]] = ..., expires_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., unique_key: _Optional[str] = ..., unique_ttl_seconds: _Optional[float] = ..., metadata: _Optional[_Mapping[str, str]] = ..., result_ttl_seconds: _Optional[float] = ..., concurrency: _Optional[_Union[ConcurrencyLimit, _Mapping]] = ..., rate: _Optional[_Union[RateLimit, _Mapping]] = ..., fair_key: _Optional[str] = ..., debounce: _Optional[_Union[Debounce, _Mapping]] = ..., concurrency_limits: _Optional[_Iterable[_Union[ConcurrencyLimit, _Mapping]]] = ..., rates: _Optional[_Iterable[_Union[RateLimit, _Mapping]]] = ..., breaker: _Optional[_Union[Breaker, _Mapping]] = ...) -> None: ...

class ConcurrencyLimit(_message.Message):
    __slots__ = ("limit", "key", "name", "ordered")
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    limit: int
    key: str
    name: str
    ordered: bool
    def __init__(self, limit: _Optional[int] = ..., key: _Optional[str] = ..., name: _Optional[str] = ..., ordered: _Optional[bool] = ...) -> None: ...

class RateLimit(_message.Message):
    __slots__ = ("limit", "key", "name", "burst", "cost")
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    BURST_FIELD_NUMBER: _ClassVar[int]
    COST_FIELD_NUMBER: _ClassVar[int]
    limit: str
    key: str
    name: str
    burst: int
    cost: float
    def __init__(self, limit: _Optional[str] = ..., key: _Optional[str] = ..., name: _Optional[str] = ..., burst: _Optional[int] = ..., cost: _Optional[float] = ...) -> None: ...

class Breaker(_message.Message):
    __slots__ = ("failures", "cooldown_seconds", "key", "name")
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    COOLDOWN_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    failures: int
    cooldown_seconds: float
    key: str
    name: str
    def __init__(self, failures: _Optional[int] = ..., cooldown_seconds: _Optional[float] = ..., key: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class Debounce(_message.Message):
    __slots__ = ("period_seconds", "key", "max_wait_seconds")
    PERIOD_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    MAX_WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    period_seconds: float
    key: str
    max_wait_seconds: float
    def __init__(self, period_seconds: _Optional[float] = ..., key: _Optional[str] = ..., max_wait_seconds: _Optional[float] = ...) -> None: ...

class ListLimitsRequest(_message.Message):
    __slots__ = ("limit",)
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    limit: int
    def __init__(self, limit: _Optional[int] = ...) -> None: ...

class ListLimitsResponse(_message.Message):
    __slots__ = ("keys", "overrides", "total_keys")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    OVERRIDES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[LimitKey]
    overrides: _containers.RepeatedCompositeFieldContainer[LimitOverride]
    total_keys: int
    def __init__(self, keys: _Optional[_Iterable[_Union[LimitKey, _Mapping]]] = ..., overrides: _Optional[_Iterable[_Union[LimitOverride, _Mapping]]] = ..., total_keys: _Optional[int] = ...) -> None: ...

class LimitKey(_message.Message):
    __slots__ = ("role", "name", "key", "concurrency", "rate", "burst", "running", "waiting", "holding", "closed", "closed_until", "failures", "last_error", "last_task_id", "weight")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    BURST_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    HOLDING_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    CLOSED_UNTIL_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    LAST_ERROR_FIELD_NUMBER: _ClassVar[int]
    LAST_TASK_ID_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    role: str
    name: str
    key: str
    concurrency: int
    rate: str
    burst: int
    running: int
    waiting: int
    holding: bool
    closed: str
    closed_until: _timestamp_pb2.Timestamp
    failures: int
    last_error: str
    last_task_id: str
    weight: int
    def __init__(self, role: _Optional[str] = ..., name: _Optional[str] = ..., key: _Optional[str] = ..., concurrency: _Optional[int] = ..., rate: _Optional[str] = ..., burst: _Optional[int] = ..., running: _Optional[int] = ..., waiting: _Optional[int] = ..., holding: _Optional[bool] = ..., closed: _Optional[str] = ..., closed_until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., failures: _Optional[int] = ..., last_error: _Optional[str] = ..., last_task_id: _Optional[str] = ..., weight: _Optional[int] = ...) -> None: ...

class LimitOverride(_message.Message):
    __slots__ = ("scope", "name", "concurrency", "rate", "burst", "key", "weight", "unused")
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    BURST_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    UNUSED_FIELD_NUMBER: _ClassVar[int]
    scope: str
    name: str
    concurrency: int
    rate: str
    burst: int
    key: str
    weight: int
    unused: bool
    def __init__(self, scope: _Optional[str] = ..., name: _Optional[str] = ..., concurrency: _Optional[int] = ..., rate: _Optional[str] = ..., burst: _Optional[int] = ..., key: _Optional[str] = ..., weight: _Optional[int] = ..., unused: _Optional[bool] = ...) -> None: ...

class SetLimitResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReopenLimitRequest(_message.Message):
    __slots__ = ("name", "key")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    name: str
    key: str
    def __init__(self, name: _Optional[str] = ..., key: _Optional[str] = ...) -> None: ...

class ReopenLimitResponse(_message.Message):
    __slots__ = ("keys", "has_more")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    keys: int
    has_more: bool
    def __init__(self, keys: _Optional[int] = ..., has_more: _Optional[bool] = ...) -> None: ...

class RetryPolicy(_message.Message):
    __slots__ = ("strategy", "base_seconds", "factor", "cap_seconds", "jitter", "delays_seconds")
    class Strategy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        EXPONENTIAL: _ClassVar[RetryPolicy.Strategy]
        FIXED: _ClassVar[RetryPolicy.Strategy]
        LINEAR: _ClassVar[RetryPolicy.Strategy]
        CUSTOM: _ClassVar[RetryPolicy.Strategy]
    EXPONENTIAL: RetryPolicy.Strategy
    FIXED: RetryPolicy.Strategy
    LINEAR: RetryPolicy.Strategy
    CUSTOM: RetryPolicy.Strategy
    STRATEGY_FIELD_NUMBER: _ClassVar[int]
    BASE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    FACTOR_FIELD_NUMBER: _ClassVar[int]
    CAP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    JITTER_FIELD_NUMBER: _ClassVar[int]
    DELAYS_SECONDS_FIELD_NUMBER: _ClassVar[int]
    strategy: RetryPolicy.Strategy
    base_seconds: float
    factor: float
    cap_seconds: float
    jitter: float
    delays_seconds: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, strategy: _Optional[_Union[RetryPolicy.Strategy, str]] = ..., base_seconds: _Optional[float] = ..., factor: _Optional[float] = ..., cap_seconds: _Optional[float] = ..., jitter: _Optional[float] = ..., delays_seconds: _Optional[_Iterable[float]] = ...) -> None: ...

class Task(_message.Message):
    __slots__ = ("task_id", "task_type", "queue", "status", "state_reason", "priority", "created_at", "updated_at", "started_at", "ended_at", "schedule_at", "expires_at", "timeout_seconds", "max_retries", "retry_count", "worker_id", "result", "error", "attempts", "payload", "payload_bytes", "retry", "dependencies", "unique_key", "metadata", "progress", "payload_json", "result_json", "result_ttl_seconds", "run_id", "cause_id", "result_error")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPE_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    STATE_REASON_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    UPDATED_AT_FIELD_NUMBER: _ClassVar[int]
    STARTED_AT_FIELD_NUMBER: _ClassVar[int]
    ENDED_AT_FIELD_NUMBER: _ClassVar[int]
    SCHEDULE_AT_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MAX_RETRIES_FIELD_NUMBER: _ClassVar[int]
    RETRY_COUNT_FIELD_NUMBER: _ClassVar[int]
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    DEPENDENCIES_FIELD_NUMBER: _ClassVar[int]
    UNIQUE_KEY_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_JSON_FIELD_NUMBER: _ClassVar[int]
    RESULT_JSON_FIELD_NUMBER: _ClassVar[int]
    RESULT_TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    CAUSE_ID_FIELD_NUMBER: _ClassVar[int]
    RESULT_ERROR_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    task_type: str
    queue: str
    status: TaskStatus
    state_reason: str
    priority: int
    created_at: _timestamp_pb2.Timestamp
    updated_at: _timestamp_pb2.Timestamp
    started_at: _timestamp_pb2.Timestamp
    ended_at: _timestamp_pb2.Timestamp
    schedule_at: _timestamp_pb2.Timestamp
    expires_at: _timestamp_pb2.Timestamp
    timeout_seconds: float
    max_retries: int
    retry_count: int
    worker_id: str
    result: bytes
    error: str
    attempts: _containers.RepeatedCompositeFieldContainer[Attempt]
    payload: bytes
    payload_bytes: int
    retry: RetryPolicy
    dependencies: _containers.RepeatedScalarFieldContainer[str]
    unique_key: str
    metadata: _containers.ScalarMap[str, str]
    progress: Progress
    payload_json: str
    result_json: str
    result_ttl_seconds: float
    run_id: str
    cause_id: str
    result_error: str
    def __init__(self, task_id: _Optional[str] = ..., task_type: _Optional[str] = ..., queue: _Optional[str] = ..., status: _Optional[_Union[TaskStatus, str]] = ..., state_reason: _Optional[str] = ..., priority: _Optional[int] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., updated_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., started_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ended_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., schedule_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., expires_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., timeout_seconds: _Optional[float] = ..., max_retries: _Optional[int] = ..., retry_count: _Optional[int] = ..., worker_id: _Optional[str] = ..., result: _Optional[bytes] = ..., error: _Optional[str] = ..., attempts: _Optional[_Iterable[_Union[Attempt, _Mapping]]] = ..., payload: _Optional[bytes] = ..., payload_bytes: _Optional[int] = ..., retry: _Optional[_Union[RetryPolicy, _Mapping]] = ..., dependencies: _Optional[_Iterable[str]] = ..., unique_key: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., progress: _Optional[_Union[Progress, _Mapping]] = ..., payload_json: _Optional[str] = ..., result_json: _Optional[str] = ..., result_ttl_seconds: _Optional[float] = ..., run_id: _Optional[str] = ..., cause_id: _Optional[str] = ..., result_error: _Optional[str] = ...) -> None: ...

class Attempt(_message.Message):
    __slots__ = ("number", "worker_id", "started_at", "ended_at", "outcome", "error", "fencing_token", "logs")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    STARTED_AT_FIELD_NUMBER: _ClassVar[int]
    ENDED_AT_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LOGS_FIELD_NUMBER: _ClassVar[int]
    number: int
    worker_id: str
    started_at: _timestamp_pb2.Timestamp
    ended_at: _timestamp_pb2.Timestamp
    outcome: str
    error: str
    fencing_token: int
    logs: str
    def __init__(self, number: _Optional[int] = ..., worker_id: _Optional[str] = ..., started_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ended_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., outcome: _Optional[str] = ..., error: _Optional[str] = ..., fencing_token: _Optional[int] = ..., logs: _Optional[str] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("fraction", "text")
    FRACTION_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    fraction: float
    text: str
    def __init__(self, fraction: _Optional[float] = ..., text: _Optional[str] = ...) -> None: ...

class SubmitTaskRequest(_message.Message):
    __slots__ = ("task",)
    TASK_FIELD_NUMBER: _ClassVar[int]
    task: TaskSpec
    def __init__(self, task: _Optional[_Union[TaskSpec, _Mapping]] = ...) -> None: ...

class SubmitTaskResponse(_message.Message):
    __slots__ = ("task_id", "status", "created_at", "existed")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    status: TaskStatus
    created_at: _timestamp_pb2.Timestamp
    existed: bool
    def __init__(self, task_id: _Optional[str] = ..., status: _Optional[_Union[TaskStatus, str]] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., existed: _Optional[bool] = ...) -> None: ...

class SubmitTasksRequest(_message.Message):
    __slots__ = ("tasks",)
    TASKS_FIELD_NUMBER: _ClassVar[int]
    tasks: _containers.RepeatedCompositeFieldContainer[TaskSpec]
    def __init__(self, tasks: _Optional[_Iterable[_Union[TaskSpec, _Mapping]]] = ...) -> None: ...

class SubmitTasksResponse(_message.Message):
    __slots__ = ("tasks",)
    TASKS_FIELD_NUMBER: _ClassVar[int]
    tasks: _containers.RepeatedCompositeFieldContainer[SubmitTaskResponse]
    def __init__(self, tasks: _Optional[_Iterable[_Union[SubmitTaskResponse, _Mapping]]] = ...) -> None: ...

class GetTaskStatusRequest(_message.Message):
    __slots__ = ("task_id", "wait_seconds", "with_payload", "consistency")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WITH_PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    wait_seconds: float
    with_payload: bool
    consistency: Consistency
    def __init__(self, task_id: _Optional[str] = ..., wait_seconds: _Optional[float] = ..., with_payload: _Optional[bool] = ..., consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class GetStackRequest(_message.Message):
    __slots__ = ("task_id",)
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    def __init__(self, task_id: _Optional[str] = ...) -> None: ...

class TaskStack(_message.Message):
    __slots__ = ("task_id", "worker_id", "attempt", "stack")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    STACK_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    worker_id: str
    attempt: int
    stack: str
    def __init__(self, task_id: _Optional[str] = ..., worker_id: _Optional[str] = ..., attempt: _Optional[int] = ..., stack: _Optional[str] = ...) -> None: ...

class CancelTaskRequest(_message.Message):
    __slots__ = ("task_id", "force", "compensate")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    COMPENSATE_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    force: bool
    compensate: bool
    def __init__(self, task_id: _Optional[str] = ..., force: _Optional[bool] = ..., compensate: _Optional[bool] = ...) -> None: ...

class CancelTaskResponse(_message.Message):
    __slots__ = ("task_id", "status")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    status: TaskStatus
    def __init__(self, task_id: _Optional[str] = ..., status: _Optional[_Union[TaskStatus, str]] = ...) -> None: ...

class RetryTaskRequest(_message.Message):
    __slots__ = ("task_id", "max_retries", "restart", "from_step")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    MAX_RETRIES_FIELD_NUMBER: _ClassVar[int]
    RESTART_FIELD_NUMBER: _ClassVar[int]
    FROM_STEP_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    max_retries: int
    restart: bool
    from_step: str
    def __init__(self, task_id: _Optional[str] = ..., max_retries: _Optional[int] = ..., restart: _Optional[bool] = ..., from_step: _Optional[str] = ...) -> None: ...

class RetryTaskResponse(_message.Message):
    __slots__ = ("task_id", "status")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    status: TaskStatus
    def __init__(self, task_id: _Optional[str] = ..., status: _Optional[_Union[TaskStatus, str]] = ...) -> None: ...

class UpdateTaskRequest(_message.Message):
    __slots__ = ("task_id", "priority", "run_now", "schedule_at", "shift_seconds")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    RUN_NOW_FIELD_NUMBER: _ClassVar[int]
    SCHEDULE_AT_FIELD_NUMBER: _ClassVar[int]
    SHIFT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    priority: int
    run_now: bool
    schedule_at: _timestamp_pb2.Timestamp
    shift_seconds: float
    def __init__(self, task_id: _Optional[str] = ..., priority: _Optional[int] = ..., run_now: _Optional[bool] = ..., schedule_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., shift_seconds: _Optional[float] = ...) -> None: ...

class UpdateTaskResponse(_message.Message):
    __slots__ = ("task_id", "status")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    status: TaskStatus
    def __init__(self, task_id: _Optional[str] = ..., status: _Optional[_Union[TaskStatus, str]] = ...) -> None: ...

class ListTasksRequest(_message.Message):
    __slots__ = ("status", "task_type", "queue", "limit", "offset", "cursor", "consistency", "top_level", "awaited_signal", "parked", "uncompensated")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPE_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TOP_LEVEL_FIELD_NUMBER: _ClassVar[int]
    AWAITED_SIGNAL_FIELD_NUMBER: _ClassVar[int]
    PARKED_FIELD_NUMBER: _ClassVar[int]
    UNCOMPENSATED_FIELD_NUMBER: _ClassVar[int]
    status: TaskStatus
    task_type: str
    queue: str
    limit: int
    offset: int
    cursor: str
    consistency: Consistency
    top_level: bool
    awaited_signal: str
    parked: bool
    uncompensated: bool
    def __init__(self, status: _Optional[_Union[TaskStatus, str]] = ..., task_type: _Optional[str] = ..., queue: _Optional[str] = ..., limit: _Optional[int] = ..., offset: _Optional[int] = ..., cursor: _Optional[str] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., top_level: _Optional[bool] = ..., awaited_signal: _Optional[str] = ..., parked: _Optional[bool] = ..., uncompensated: _Optional[bool] = ...) -> None: ...

class ListTasksResponse(_message.Message):
    __slots__ = ("tasks", "total", "limit", "offset", "next_cursor", "total_is_partial")
    TASKS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    NEXT_CURSOR_FIELD_NUMBER: _ClassVar[int]
    TOTAL_IS_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    tasks: _containers.RepeatedCompositeFieldContainer[Task]
    total: int
    limit: int
    offset: int
    next_cursor: str
    total_is_partial: bool
    def __init__(self, tasks: _Optional[_Iterable[_Union[Task, _Mapping]]] = ..., total: _Optional[int] = ..., limit: _Optional[int] = ..., offset: _Optional[int] = ..., next_cursor: _Optional[str] = ..., total_is_partial: _Optional[bool] = ...) -> None: ...

class GetStatsRequest(_message.Message):
    __slots__ = ("consistency",)
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    consistency: Consistency
    def __init__(self, consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class Stats(_message.Message):
    __slots__ = ("pending_count", "in_progress_count", "scheduled_count", "blocked_count", "retrying_count", "completed_count", "dead_letter_count", "cancelled_count", "expired_count", "completed_last_hour", "failed_last_hour", "worker_count", "avg_processing_time_ms", "oldest_pending_age_ms", "queue_depth_by_priority", "queues", "durability", "omitted_queues", "propagated_count", "workers_needing_slots", "longest_running", "paused_keys", "broken_keys", "closed_limits", "parked_count", "exhausted_count", "held_workers", "alerts")
    PENDING_COUNT_FIELD_NUMBER: _ClassVar[int]
    IN_PROGRESS_COUNT_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_COUNT_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_COUNT_FIELD_NUMBER: _ClassVar[int]
    RETRYING_COUNT_FIELD_NUMBER: _ClassVar[int]
    COMPLETED_COUNT_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_COUNT_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_COUNT_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_COUNT_FIELD_NUMBER: _ClassVar[int]
    COMPLETED_LAST_HOUR_FIELD_NUMBER: _ClassVar[int]
    FAILED_LAST_HOUR_FIELD_NUMBER: _ClassVar[int]
    WORKER_COUNT_FIELD_NUMBER: _ClassVar[int]
    AVG_PROCESSING_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_PENDING_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    QUEUE_DEPTH_BY_PRIORITY_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    OMITTED_QUEUES_FIELD_NUMBER: _ClassVar[int]
    PROPAGATED_COUNT_FIELD_NUMBER: _ClassVar[int]
    WORKERS_NEEDING_SLOTS_FIELD_NUMBER: _ClassVar[int]
    LONGEST_RUNNING_FIELD_NUMBER: _ClassVar[int]
    PAUSED_KEYS_FIELD_NUMBER: _ClassVar[int]
    BROKEN_KEYS_FIELD_NUMBER: _ClassVar[int]
    CLOSED_LIMITS_FIELD_NUMBER: _ClassVar[int]
    PARKED_COUNT_FIELD_NUMBER: _ClassVar[int]
    EXHAUSTED_COUNT_FIELD_NUMBER: _ClassVar[int]
    HELD_WORKERS_FIELD_NUMBER: _ClassVar[int]
    ALERTS_FIELD_NUMBER: _ClassVar[int]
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
    queue_depth_by_priority: PriorityDepths
    queues: _containers.RepeatedCompositeFieldContainer[QueueStats]
    durability: str
    omitted_queues: int
    propagated_count: int
    workers_needing_slots: int
    longest_running: RunningTask
    paused_keys: int
    broken_keys: int
    closed_limits: _containers.RepeatedScalarFieldContainer[str]
    parked_count: int
    exhausted_count: int
    held_workers: _containers.RepeatedCompositeFieldContainer[HeldWorker]
    alerts: _containers.RepeatedCompositeFieldContainer[Alert]
    def __init__(self, pending_count: _Optional[int] = ..., in_progress_count: _Optional[int] = ..., scheduled_count: _Optional[int] = ..., blocked_count: _Optional[int] = ..., retrying_count: _Optional[int] = ..., completed_count: _Optional[int] = ..., dead_letter_count: _Optional[int] = ..., cancelled_count: _Optional[int] = ..., expired_count: _Optional[int] = ..., completed_last_hour: _Optional[int] = ..., failed_last_hour: _Optional[int] = ..., worker_count: _Optional[int] = ..., avg_processing_time_ms: _Optional[int] = ..., oldest_pending_age_ms: _Optional[int] = ..., queue_depth_by_priority: _Optional[_Union[PriorityDepths, _Mapping]] = ..., queues: _Optional[_Iterable[_Union[QueueStats, _Mapping]]] = ..., durability: _Optional[str] = ..., omitted_queues: _Optional[int] = ..., propagated_count: _Optional[int] = ..., workers_needing_slots: _Optional[int] = ..., longest_running: _Optional[_Union[RunningTask, _Mapping]] = ..., paused_keys: _Optional[int] = ..., broken_keys: _Optional[int] = ..., closed_limits: _Optional[_Iterable[str]] = ..., parked_count: _Optional[int] = ..., exhausted_count: _Optional[int] = ..., held_workers: _Optional[_Iterable[_Union[HeldWorker, _Mapping]]] = ..., alerts: _Optional[_Iterable[_Union[Alert, _Mapping]]] = ...) -> None: ...

class Alert(_message.Message):
    __slots__ = ("name", "subject", "severity", "text")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SEVERITY_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    name: str
    subject: str
    severity: str
    text: str
    def __init__(self, name: _Optional[str] = ..., subject: _Optional[str] = ..., severity: _Optional[str] = ..., text: _Optional[str] = ...) -> None: ...

class HeldWorker(_message.Message):
    __slots__ = ("worker_id", "task_types", "error")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    task_types: _containers.RepeatedScalarFieldContainer[str]
    error: str
    def __init__(self, worker_id: _Optional[str] = ..., task_types: _Optional[_Iterable[str]] = ..., error: _Optional[str] = ...) -> None: ...

class RunningTask(_message.Message):
    __slots__ = ("task_id", "task_type", "worker_id", "running_ms")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPE_FIELD_NUMBER: _ClassVar[int]
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    RUNNING_MS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    task_type: str
    worker_id: str
    running_ms: int
    def __init__(self, task_id: _Optional[str] = ..., task_type: _Optional[str] = ..., worker_id: _Optional[str] = ..., running_ms: _Optional[int] = ...) -> None: ...

class PriorityDepths(_message.Message):
    __slots__ = ("high", "normal", "low")
    HIGH_FIELD_NUMBER: _ClassVar[int]
    NORMAL_FIELD_NUMBER: _ClassVar[int]
    LOW_FIELD_NUMBER: _ClassVar[int]
    high: int
    normal: int
    low: int
    def __init__(self, high: _Optional[int] = ..., normal: _Optional[int] = ..., low: _Optional[int] = ...) -> None: ...

class QueueStats(_message.Message):
    __slots__ = ("queue", "pending", "in_progress", "scheduled", "blocked", "retrying", "dead_letter", "oldest_pending_age_ms", "paused", "paused_reason", "unserved", "in_per_minute", "out_per_minute", "demand")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    PENDING_FIELD_NUMBER: _ClassVar[int]
    IN_PROGRESS_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_FIELD_NUMBER: _ClassVar[int]
    RETRYING_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_FIELD_NUMBER: _ClassVar[int]
    OLDEST_PENDING_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    PAUSED_REASON_FIELD_NUMBER: _ClassVar[int]
    UNSERVED_FIELD_NUMBER: _ClassVar[int]
    IN_PER_MINUTE_FIELD_NUMBER: _ClassVar[int]
    OUT_PER_MINUTE_FIELD_NUMBER: _ClassVar[int]
    DEMAND_FIELD_NUMBER: _ClassVar[int]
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
    unserved: _containers.RepeatedScalarFieldContainer[str]
    in_per_minute: int
    out_per_minute: int
    demand: int
    def __init__(self, queue: _Optional[str] = ..., pending: _Optional[int] = ..., in_progress: _Optional[int] = ..., scheduled: _Optional[int] = ..., blocked: _Optional[int] = ..., retrying: _Optional[int] = ..., dead_letter: _Optional[int] = ..., oldest_pending_age_ms: _Optional[int] = ..., paused: _Optional[bool] = ..., paused_reason: _Optional[str] = ..., unserved: _Optional[_Iterable[str]] = ..., in_per_minute: _Optional[int] = ..., out_per_minute: _Optional[int] = ..., demand: _Optional[int] = ...) -> None: ...

class StreamTaskUpdatesRequest(_message.Message):
    __slots__ = ("task_id",)
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    def __init__(self, task_id: _Optional[str] = ...) -> None: ...

class WorkRequest(_message.Message):
    __slots__ = ("request_id", "register", "settlements", "extensions", "capacity", "heartbeat", "deregister", "exiting")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    REGISTER_FIELD_NUMBER: _ClassVar[int]
    SETTLEMENTS_FIELD_NUMBER: _ClassVar[int]
    EXTENSIONS_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    DEREGISTER_FIELD_NUMBER: _ClassVar[int]
    EXITING_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    register: Register
    settlements: _containers.RepeatedCompositeFieldContainer[Settlement]
    extensions: _containers.RepeatedCompositeFieldContainer[Extension]
    capacity: int
    heartbeat: Heartbeat
    deregister: bool
    exiting: bool
    def __init__(self, request_id: _Optional[int] = ..., register: _Optional[_Union[Register, _Mapping]] = ..., settlements: _Optional[_Iterable[_Union[Settlement, _Mapping]]] = ..., extensions: _Optional[_Iterable[_Union[Extension, _Mapping]]] = ..., capacity: _Optional[int] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., deregister: _Optional[bool] = ..., exiting: _Optional[bool] = ...) -> None: ...

class Register(_message.Message):
    __slots__ = ("session_id", "worker_id", "queues", "task_types", "capacity", "holds", "heartbeat_seconds", "host", "pid", "version", "release", "exiting")
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPES_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_FIELD_NUMBER: _ClassVar[int]
    HOLDS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    EXITING_FIELD_NUMBER: _ClassVar[int]
    session_id: str
    worker_id: str
    queues: _containers.RepeatedScalarFieldContainer[str]
    task_types: _containers.RepeatedScalarFieldContainer[str]
    capacity: int
    holds: _containers.RepeatedCompositeFieldContainer[Lease]
    heartbeat_seconds: float
    host: str
    pid: int
    version: str
    release: str
    exiting: bool
    def __init__(self, session_id: _Optional[str] = ..., worker_id: _Optional[str] = ..., queues: _Optional[_Iterable[str]] = ..., task_types: _Optional[_Iterable[str]] = ..., capacity: _Optional[int] = ..., holds: _Optional[_Iterable[_Union[Lease, _Mapping]]] = ..., heartbeat_seconds: _Optional[float] = ..., host: _Optional[str] = ..., pid: _Optional[int] = ..., version: _Optional[str] = ..., release: _Optional[str] = ..., exiting: _Optional[bool] = ...) -> None: ...

class Lease(_message.Message):
    __slots__ = ("task_id", "token")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    token: int
    def __init__(self, task_id: _Optional[str] = ..., token: _Optional[int] = ...) -> None: ...

class Settlement(_message.Message):
    __slots__ = ("task_id", "token", "cause", "result", "error", "delay_seconds", "pause", "logs", "abandoned", "unintended")
    class Cause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        DONE: _ClassVar[Settlement.Cause]
        ERROR: _ClassVar[Settlement.Cause]
        TIMEOUT: _ClassVar[Settlement.Cause]
        CRASH: _ClassVar[Settlement.Cause]
        LEASE_LOST: _ClassVar[Settlement.Cause]
        RELEASED: _ClassVar[Settlement.Cause]
        CANCELLED: _ClassVar[Settlement.Cause]
        SNOOZED: _ClassVar[Settlement.Cause]
        FATAL: _ClassVar[Settlement.Cause]
    DONE: Settlement.Cause
    ERROR: Settlement.Cause
    TIMEOUT: Settlement.Cause
    CRASH: Settlement.Cause
    LEASE_LOST: Settlement.Cause
    RELEASED: Settlement.Cause
    CANCELLED: Settlement.Cause
    SNOOZED: Settlement.Cause
    FATAL: Settlement.Cause
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    DELAY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    LOGS_FIELD_NUMBER: _ClassVar[int]
    ABANDONED_FIELD_NUMBER: _ClassVar[int]
    UNINTENDED_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    token: int
    cause: Settlement.Cause
    result: bytes
    error: str
    delay_seconds: float
    pause: str
    logs: str
    abandoned: bool
    unintended: bool
    def __init__(self, task_id: _Optional[str] = ..., token: _Optional[int] = ..., cause: _Optional[_Union[Settlement.Cause, str]] = ..., result: _Optional[bytes] = ..., error: _Optional[str] = ..., delay_seconds: _Optional[float] = ..., pause: _Optional[str] = ..., logs: _Optional[str] = ..., abandoned: _Optional[bool] = ..., unintended: _Optional[bool] = ...) -> None: ...

class Extension(_message.Message):
    __slots__ = ("task_id", "token", "seconds")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    token: int
    seconds: float
    def __init__(self, task_id: _Optional[str] = ..., token: _Optional[int] = ..., seconds: _Optional[float] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("running", "cpu_percent", "memory_bytes", "progress", "needs_slots")
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    CPU_PERCENT_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    NEEDS_SLOTS_FIELD_NUMBER: _ClassVar[int]
    running: int
    cpu_percent: int
    memory_bytes: int
    progress: _containers.RepeatedCompositeFieldContainer[TaskProgress]
    needs_slots: bool
    def __init__(self, running: _Optional[int] = ..., cpu_percent: _Optional[int] = ..., memory_bytes: _Optional[int] = ..., progress: _Optional[_Iterable[_Union[TaskProgress, _Mapping]]] = ..., needs_slots: _Optional[bool] = ...) -> None: ...

class TaskProgress(_message.Message):
    __slots__ = ("task_id", "fraction", "text")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    FRACTION_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    fraction: float
    text: str
    def __init__(self, task_id: _Optional[str] = ..., fraction: _Optional[float] = ..., text: _Optional[str] = ...) -> None: ...

class WorkResponse(_message.Message):
    __slots__ = ("answers", "deliveries", "aborts", "draining", "drain")
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    ABORTS_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    DRAIN_FIELD_NUMBER: _ClassVar[int]
    answers: _containers.RepeatedCompositeFieldContainer[WorkAnswer]
    deliveries: _containers.RepeatedCompositeFieldContainer[Delivery]
    aborts: _containers.RepeatedCompositeFieldContainer[Abort]
    draining: Draining
    drain: Drain
    def __init__(self, answers: _Optional[_Iterable[_Union[WorkAnswer, _Mapping]]] = ..., deliveries: _Optional[_Iterable[_Union[Delivery, _Mapping]]] = ..., aborts: _Optional[_Iterable[_Union[Abort, _Mapping]]] = ..., draining: _Optional[_Union[Draining, _Mapping]] = ..., drain: _Optional[_Union[Drain, _Mapping]] = ...) -> None: ...

class WorkAnswer(_message.Message):
    __slots__ = ("request_id", "registered", "lost", "error")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    REGISTERED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    registered: Registered
    lost: _containers.RepeatedCompositeFieldContainer[Lease]
    error: Error
    def __init__(self, request_id: _Optional[int] = ..., registered: _Optional[_Union[Registered, _Mapping]] = ..., lost: _Optional[_Iterable[_Union[Lease, _Mapping]]] = ..., error: _Optional[_Union[Error, _Mapping]] = ...) -> None: ...

class Registered(_message.Message):
    __slots__ = ("grace_seconds",)
    GRACE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    grace_seconds: float
    def __init__(self, grace_seconds: _Optional[float] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("code", "outcome", "text", "retry_after_ms")
    CODE_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    code: str
    outcome: str
    text: str
    retry_after_ms: int
    def __init__(self, code: _Optional[str] = ..., outcome: _Optional[str] = ..., text: _Optional[str] = ..., retry_after_ms: _Optional[int] = ...) -> None: ...

class Delivery(_message.Message):
    __slots__ = ("task_id", "token", "task_type", "payload", "attempt", "timeout_seconds", "queue", "priority", "created_at", "max_retries", "metadata")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPE_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    MAX_RETRIES_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    token: int
    task_type: str
    payload: bytes
    attempt: int
    timeout_seconds: float
    queue: str
    priority: int
    created_at: _timestamp_pb2.Timestamp
    max_retries: int
    metadata: _containers.ScalarMap[str, str]
    def __init__(self, task_id: _Optional[str] = ..., token: _Optional[int] = ..., task_type: _Optional[str] = ..., payload: _Optional[bytes] = ..., attempt: _Optional[int] = ..., timeout_seconds: _Optional[float] = ..., queue: _Optional[str] = ..., priority: _Optional[int] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., max_retries: _Optional[int] = ..., metadata: _Optional[_Mapping[str, str]] = ...) -> None: ...

class Abort(_message.Message):
    __slots__ = ("task_id", "token", "reason")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    token: int
    reason: str
    def __init__(self, task_id: _Optional[str] = ..., token: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Drain(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class Draining(_message.Message):
    __slots__ = ("retry_after_ms", "reason")
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    retry_after_ms: int
    reason: str
    def __init__(self, retry_after_ms: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...
