import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tq.proto import taskqueue_pb2 as _taskqueue_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class InputMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    INPUT_MODE_ARGUMENT: _ClassVar[InputMode]
    INPUT_MODE_PAYLOAD: _ClassVar[InputMode]
    INPUT_MODE_NONE: _ClassVar[InputMode]
INPUT_MODE_ARGUMENT: InputMode
INPUT_MODE_PAYLOAD: InputMode
INPUT_MODE_NONE: InputMode

class WorkflowSpec(_message.Message):
    __slots__ = ("task", "chain", "group", "input", "raw_result")
    TASK_FIELD_NUMBER: _ClassVar[int]
    CHAIN_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    INPUT_FIELD_NUMBER: _ClassVar[int]
    RAW_RESULT_FIELD_NUMBER: _ClassVar[int]
    task: _taskqueue_pb2.TaskSpec
    chain: WorkflowMembers
    group: WorkflowMembers
    input: InputMode
    raw_result: bool
    def __init__(self, task: _Optional[_Union[_taskqueue_pb2.TaskSpec, _Mapping]] = ..., chain: _Optional[_Union[WorkflowMembers, _Mapping]] = ..., group: _Optional[_Union[WorkflowMembers, _Mapping]] = ..., input: _Optional[_Union[InputMode, str]] = ..., raw_result: _Optional[bool] = ...) -> None: ...

class WorkflowMembers(_message.Message):
    __slots__ = ("members", "task_id", "on_error", "result_ttl_seconds", "return_exceptions")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    ON_ERROR_FIELD_NUMBER: _ClassVar[int]
    RESULT_TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    RETURN_EXCEPTIONS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[WorkflowSpec]
    task_id: str
    on_error: WorkflowSpec
    result_ttl_seconds: float
    return_exceptions: bool
    def __init__(self, members: _Optional[_Iterable[_Union[WorkflowSpec, _Mapping]]] = ..., task_id: _Optional[str] = ..., on_error: _Optional[_Union[WorkflowSpec, _Mapping]] = ..., result_ttl_seconds: _Optional[float] = ..., return_exceptions: _Optional[bool] = ...) -> None: ...

class SubmitWorkflowRequest(_message.Message):
    __slots__ = ("workflow",)
    WORKFLOW_FIELD_NUMBER: _ClassVar[int]
    workflow: WorkflowSpec
    def __init__(self, workflow: _Optional[_Union[WorkflowSpec, _Mapping]] = ...) -> None: ...

class SubmitWorkflowResponse(_message.Message):
    __slots__ = ("task_id", "status")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    status: _taskqueue_pb2.TaskStatus
    def __init__(self, task_id: _Optional[str] = ..., status: _Optional[_Union[_taskqueue_pb2.TaskStatus, str]] = ...) -> None: ...

class GetWorkflowRequest(_message.Message):
    __slots__ = ("task_id", "offset", "members", "limit", "consistency", "failed_only")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    FAILED_ONLY_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    offset: int
    members: int
    limit: int
    consistency: _taskqueue_pb2.Consistency
    failed_only: bool
    def __init__(self, task_id: _Optional[str] = ..., offset: _Optional[int] = ..., members: _Optional[int] = ..., limit: _Optional[int] = ..., consistency: _Optional[_Union[_taskqueue_pb2.Consistency, str]] = ..., failed_only: _Optional[bool] = ...) -> None: ...

class ReadResultsRequest(_message.Message):
    __slots__ = ("task_id", "cursor")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    cursor: str
    def __init__(self, task_id: _Optional[str] = ..., cursor: _Optional[str] = ...) -> None: ...

class ReadResultsResponse(_message.Message):
    __slots__ = ("data", "next_cursor")
    DATA_FIELD_NUMBER: _ClassVar[int]
    NEXT_CURSOR_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    next_cursor: str
    def __init__(self, data: _Optional[bytes] = ..., next_cursor: _Optional[str] = ...) -> None: ...

class GetWorkflowResponse(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[WorkflowNode]
    def __init__(self, nodes: _Optional[_Iterable[_Union[WorkflowNode, _Mapping]]] = ...) -> None: ...

class WorkflowNode(_message.Message):
    __slots__ = ("task_id", "parent_id", "depth", "role", "task_type", "status", "state_reason", "members", "done", "total", "failed_task_id", "steps", "step_name", "started_at", "ended_at", "failed", "failed_members")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    PARENT_ID_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPE_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    STATE_REASON_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    FAILED_TASK_ID_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    STEP_NAME_FIELD_NUMBER: _ClassVar[int]
    STARTED_AT_FIELD_NUMBER: _ClassVar[int]
    ENDED_AT_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    FAILED_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    parent_id: str
    depth: int
    role: str
    task_type: str
    status: _taskqueue_pb2.TaskStatus
    state_reason: str
    members: int
    done: int
    total: int
    failed_task_id: str
    steps: int
    step_name: str
    started_at: _timestamp_pb2.Timestamp
    ended_at: _timestamp_pb2.Timestamp
    failed: int
    failed_members: int
    def __init__(self, task_id: _Optional[str] = ..., parent_id: _Optional[str] = ..., depth: _Optional[int] = ..., role: _Optional[str] = ..., task_type: _Optional[str] = ..., status: _Optional[_Union[_taskqueue_pb2.TaskStatus, str]] = ..., state_reason: _Optional[str] = ..., members: _Optional[int] = ..., done: _Optional[int] = ..., total: _Optional[int] = ..., failed_task_id: _Optional[str] = ..., steps: _Optional[int] = ..., step_name: _Optional[str] = ..., started_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ended_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., failed: _Optional[int] = ..., failed_members: _Optional[int] = ...) -> None: ...

class ListStepsRequest(_message.Message):
    __slots__ = ("task_id", "offset", "value_bytes_max", "consistency")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    offset: int
    value_bytes_max: int
    consistency: _taskqueue_pb2.Consistency
    def __init__(self, task_id: _Optional[str] = ..., offset: _Optional[int] = ..., value_bytes_max: _Optional[int] = ..., consistency: _Optional[_Union[_taskqueue_pb2.Consistency, str]] = ...) -> None: ...

class ListStepsResponse(_message.Message):
    __slots__ = ("steps", "total", "next_offset")
    STEPS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    steps: _containers.RepeatedCompositeFieldContainer[Step]
    total: int
    next_offset: int
    def __init__(self, steps: _Optional[_Iterable[_Union[Step, _Mapping]]] = ..., total: _Optional[int] = ..., next_offset: _Optional[int] = ...) -> None: ...

class Step(_message.Message):
    __slots__ = ("kind", "name", "occurrence", "status", "awaited", "created_at", "ended_at", "due_at", "child_id", "error", "value_bytes", "value", "value_json", "cancelled", "signal", "signals", "answer")
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    OCCURRENCE_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    ENDED_AT_FIELD_NUMBER: _ClassVar[int]
    DUE_AT_FIELD_NUMBER: _ClassVar[int]
    CHILD_ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VALUE_JSON_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    SIGNAL_FIELD_NUMBER: _ClassVar[int]
    SIGNALS_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    kind: str
    name: str
    occurrence: int
    status: str
    awaited: bool
    created_at: _timestamp_pb2.Timestamp
    ended_at: _timestamp_pb2.Timestamp
    due_at: _timestamp_pb2.Timestamp
    child_id: str
    error: str
    value_bytes: int
    value: bytes
    value_json: str
    cancelled: bool
    signal: str
    signals: _containers.RepeatedScalarFieldContainer[str]
    answer: Answer
    def __init__(self, kind: _Optional[str] = ..., name: _Optional[str] = ..., occurrence: _Optional[int] = ..., status: _Optional[str] = ..., awaited: _Optional[bool] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ended_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., due_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., child_id: _Optional[str] = ..., error: _Optional[str] = ..., value_bytes: _Optional[int] = ..., value: _Optional[bytes] = ..., value_json: _Optional[str] = ..., cancelled: _Optional[bool] = ..., signal: _Optional[str] = ..., signals: _Optional[_Iterable[str]] = ..., answer: _Optional[_Union[Answer, _Mapping]] = ...) -> None: ...

class SendSignalRequest(_message.Message):
    __slots__ = ("task_id", "name", "value_json", "value", "signal_id")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_JSON_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    SIGNAL_ID_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    name: str
    value_json: str
    value: bytes
    signal_id: str
    def __init__(self, task_id: _Optional[str] = ..., name: _Optional[str] = ..., value_json: _Optional[str] = ..., value: _Optional[bytes] = ..., signal_id: _Optional[str] = ...) -> None: ...

class SendSignalResponse(_message.Message):
    __slots__ = ("task_id", "status")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    status: _taskqueue_pb2.TaskStatus
    def __init__(self, task_id: _Optional[str] = ..., status: _Optional[_Union[_taskqueue_pb2.TaskStatus, str]] = ...) -> None: ...

class AskRequest(_message.Message):
    __slots__ = ("task_id", "name", "value_json", "value", "key", "timeout_seconds")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_JSON_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    name: str
    value_json: str
    value: bytes
    key: str
    timeout_seconds: float
    def __init__(self, task_id: _Optional[str] = ..., name: _Optional[str] = ..., value_json: _Optional[str] = ..., value: _Optional[bytes] = ..., key: _Optional[str] = ..., timeout_seconds: _Optional[float] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("status", "value", "value_json", "reason")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VALUE_JSON_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    status: str
    value: bytes
    value_json: str
    reason: str
    def __init__(self, status: _Optional[str] = ..., value: _Optional[bytes] = ..., value_json: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class PublishedValue(_message.Message):
    __slots__ = ("name", "value", "value_json")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VALUE_JSON_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: bytes
    value_json: str
    def __init__(self, name: _Optional[str] = ..., value: _Optional[bytes] = ..., value_json: _Optional[str] = ...) -> None: ...

class ListPublishedRequest(_message.Message):
    __slots__ = ("task_id", "consistency")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    consistency: _taskqueue_pb2.Consistency
    def __init__(self, task_id: _Optional[str] = ..., consistency: _Optional[_Union[_taskqueue_pb2.Consistency, str]] = ...) -> None: ...

class ListPublishedResponse(_message.Message):
    __slots__ = ("status", "values")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    status: _taskqueue_pb2.TaskStatus
    values: _containers.RepeatedCompositeFieldContainer[PublishedValue]
    def __init__(self, status: _Optional[_Union[_taskqueue_pb2.TaskStatus, str]] = ..., values: _Optional[_Iterable[_Union[PublishedValue, _Mapping]]] = ...) -> None: ...

class ReadPublishedRequest(_message.Message):
    __slots__ = ("task_id", "name", "wait_seconds", "consistency")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    name: str
    wait_seconds: float
    consistency: _taskqueue_pb2.Consistency
    def __init__(self, task_id: _Optional[str] = ..., name: _Optional[str] = ..., wait_seconds: _Optional[float] = ..., consistency: _Optional[_Union[_taskqueue_pb2.Consistency, str]] = ...) -> None: ...

class ReadPublishedResponse(_message.Message):
    __slots__ = ("status", "value")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    status: _taskqueue_pb2.TaskStatus
    value: PublishedValue
    def __init__(self, status: _Optional[_Union[_taskqueue_pb2.TaskStatus, str]] = ..., value: _Optional[_Union[PublishedValue, _Mapping]] = ...) -> None: ...
