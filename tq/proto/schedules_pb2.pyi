import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from tq.proto import taskqueue_pb2 as _taskqueue_pb2
from tq.proto import workflows_pb2 as _workflows_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SetScheduleRequest(_message.Message):
    __slots__ = ("name", "task", "cron", "tz", "every_seconds", "overlap", "missed", "expires_seconds", "workflow")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    CRON_FIELD_NUMBER: _ClassVar[int]
    TZ_FIELD_NUMBER: _ClassVar[int]
    EVERY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    OVERLAP_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WORKFLOW_FIELD_NUMBER: _ClassVar[int]
    name: str
    task: _taskqueue_pb2.TaskSpec
    cron: str
    tz: str
    every_seconds: float
    overlap: str
    missed: str
    expires_seconds: float
    workflow: _workflows_pb2.WorkflowSpec
    def __init__(self, name: _Optional[str] = ..., task: _Optional[_Union[_taskqueue_pb2.TaskSpec, _Mapping]] = ..., cron: _Optional[str] = ..., tz: _Optional[str] = ..., every_seconds: _Optional[float] = ..., overlap: _Optional[str] = ..., missed: _Optional[str] = ..., expires_seconds: _Optional[float] = ..., workflow: _Optional[_Union[_workflows_pb2.WorkflowSpec, _Mapping]] = ...) -> None: ...

class Schedule(_message.Message):
    __slots__ = ("name", "task_type", "queue", "cron", "tz", "every_seconds", "overlap", "missed", "paused", "declared", "next_run_at", "runs", "workflow")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TASK_TYPE_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    CRON_FIELD_NUMBER: _ClassVar[int]
    TZ_FIELD_NUMBER: _ClassVar[int]
    EVERY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    OVERLAP_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    DECLARED_FIELD_NUMBER: _ClassVar[int]
    NEXT_RUN_AT_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    WORKFLOW_FIELD_NUMBER: _ClassVar[int]
    name: str
    task_type: str
    queue: str
    cron: str
    tz: str
    every_seconds: float
    overlap: str
    missed: str
    paused: bool
    declared: bool
    next_run_at: _timestamp_pb2.Timestamp
    runs: _containers.RepeatedCompositeFieldContainer[ScheduleRun]
    workflow: str
    def __init__(self, name: _Optional[str] = ..., task_type: _Optional[str] = ..., queue: _Optional[str] = ..., cron: _Optional[str] = ..., tz: _Optional[str] = ..., every_seconds: _Optional[float] = ..., overlap: _Optional[str] = ..., missed: _Optional[str] = ..., paused: _Optional[bool] = ..., declared: _Optional[bool] = ..., next_run_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., runs: _Optional[_Iterable[_Union[ScheduleRun, _Mapping]]] = ..., workflow: _Optional[str] = ...) -> None: ...

class ScheduleRun(_message.Message):
    __slots__ = ("task_id", "due_at", "status")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    DUE_AT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    due_at: _timestamp_pb2.Timestamp
    status: _taskqueue_pb2.TaskStatus
    def __init__(self, task_id: _Optional[str] = ..., due_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., status: _Optional[_Union[_taskqueue_pb2.TaskStatus, str]] = ...) -> None: ...

class ScheduleName(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ListSchedulesRequest(_message.Message):
    __slots__ = ("start", "limit")
    START_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    start: str
    limit: int
    def __init__(self, start: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListSchedulesResponse(_message.Message):
    __slots__ = ("schedules", "total", "next_start")
    SCHEDULES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    NEXT_START_FIELD_NUMBER: _ClassVar[int]
    schedules: _containers.RepeatedCompositeFieldContainer[Schedule]
    total: int
    next_start: str
    def __init__(self, schedules: _Optional[_Iterable[_Union[Schedule, _Mapping]]] = ..., total: _Optional[int] = ..., next_start: _Optional[str] = ...) -> None: ...

class TriggerScheduleRequest(_message.Message):
    __slots__ = ("name", "task_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    task_id: str
    def __init__(self, name: _Optional[str] = ..., task_id: _Optional[str] = ...) -> None: ...

class TriggerScheduleResponse(_message.Message):
    __slots__ = ("task_id", "status")
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    task_id: str
    status: _taskqueue_pb2.TaskStatus
    def __init__(self, task_id: _Optional[str] = ..., status: _Optional[_Union[_taskqueue_pb2.TaskStatus, str]] = ...) -> None: ...

class DeleteScheduleResponse(_message.Message):
    __slots__ = ("existed",)
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    def __init__(self, existed: _Optional[bool] = ...) -> None: ...
