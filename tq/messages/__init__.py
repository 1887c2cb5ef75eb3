"""Requests, replies and pushes, shared by the clients, the worker and every broker API.

Each message is a NamedTuple that is encoded as an array in field order, and its annotations define its wire
schema. New fields go at the end, with a default. `tq.protocol.operations` maps each request to its reply; a
request may instead fail with an error from `tq.errors`.
"""

from __future__ import annotations

from typing import TypeAlias

from tq.messages.admin import (
    CancelMany,
    Changed,
    DeadLetterGroup,
    DeadLetters,
    Drained,
    DrainWorker,
    Failure,
    Failures,
    ForgetMany,
    GetSeries,
    GroupDeadLetters,
    Import,
    Latency,
    ListFailures,
    ListQueues,
    Queues,
    QueueView,
    RetryMany,
    Series,
    TypeStats,
)
from tq.messages.flow import LimitKey, LimitOverride, Limits, ListLimits, SetLimit
from tq.messages.kv import (
    KvChange,
    KvChanged,
    KvDelete,
    KvGet,
    KvItem,
    KvPage,
    KvPut,
    KvUnwatch,
    KvWatch,
    KvWritten,
)
from tq.messages.pushes import Abort, Deliver, Drain, Draining, TaskEnded
from tq.messages.replies import (
    SETTLED_LEASE_LOST,
    SETTLED_OK,
    BackedUp,
    Claimed,
    Cluster,
    Delivery,
    Done,
    Existing,
    Health,
    Member,
    Purged,
    QueueStats,
    Registered,
    Settled,
    Stats,
    Submitted,
    TaskPage,
    TaskRef,
    Watching,
    Workers,
    WorkerView,
)
from tq.messages.requests import (
    LEADER,
    LINEARIZABLE,
    LOCAL,
    AddNode,
    Backup,
    Cancel,
    Claim,
    Deregister,
    Extend,
    GetCluster,
    GetHealth,
    GetStats,
    GetTask,
    Heartbeat,
    ListTasks,
    ListWorkers,
    PauseQueue,
    Ping,
    Prefetch,
    Purge,
    Register,
    RemoveNode,
    ResumeQueue,
    Retry,
    SetCapacity,
    Settle,
    SettleItem,
    Submit,
    TransferLeadership,
    UpdateTask,
    Watch,
)
from tq.messages.schedules import (
    DeclareSchedules,
    DeleteSchedule,
    ListSchedules,
    PauseSchedule,
    ScheduleDeleted,
    SchedulePage,
    ScheduleRun,
    ScheduleSpec,
    ScheduleView,
    SetSchedule,
    TriggerSchedule,
)
from tq.messages.search import GetTimings, SearchPage, SearchTasks, Timings, TypeTimings
from tq.messages.topics import Publish, Published, Subscribe, TopicMessage, Unsubscribe
from tq.messages.workflows import (
    AwaitStep,
    ErrorHandler,
    GetWorkflow,
    ListSteps,
    LoadSteps,
    NodeView,
    SaveStep,
    Signal,
    Step,
    StepPage,
    StepRef,
    SubmitWorkflow,
    WorkflowNode,
    WorkflowTree,
)
from tq.task import TaskView

Request: TypeAlias = (
    Submit
    | GetTask
    | Watch
    | Cancel
    | Retry
    | UpdateTask
    | ListTasks
    | SearchTasks
    | GetTimings
    | Purge
    | PauseQueue
    | ResumeQueue
    | ListLimits
    | SetLimit
    | GetStats
    | ListWorkers
    | GetCluster
    | GetHealth
    | AddNode
    | RemoveNode
    | TransferLeadership
    | Backup
    | DrainWorker
    | GetSeries
    | ListQueues
    | ListFailures
    | GroupDeadLetters
    | CancelMany
    | RetryMany
    | ForgetMany
    | Import
    | Register
    | Heartbeat
    | SetCapacity
    | Prefetch
    | Claim
    | Settle
    | Extend
    | Deregister
    | Ping
    | SetSchedule
    | DeclareSchedules
    | ListSchedules
    | PauseSchedule
    | TriggerSchedule
    | DeleteSchedule
    | KvPut
    | KvGet
    | KvDelete
    | KvWatch
    | KvUnwatch
    | Publish
    | Subscribe
    | Unsubscribe
    | SubmitWorkflow
    | GetWorkflow
    | SaveStep
    | AwaitStep
    | LoadSteps
    | ListSteps
    | Signal
)
Reply: TypeAlias = (
    Done
    | Submitted
    | TaskRef
    | TaskView
    | Watching
    | TaskPage
    | SearchPage
    | Timings
    | Purged
    | Stats
    | Workers
    | Cluster
    | Health
    | BackedUp
    | Registered
    | Settled
    | Claimed
    | Drained
    | Series
    | Queues
    | Limits
    | Failures
    | DeadLetters
    | Changed
    | ScheduleView
    | SchedulePage
    | ScheduleDeleted
    | KvWritten
    | KvPage
    | Published
    | WorkflowTree
    | Step
    | StepPage
)
Push: TypeAlias = Deliver | Abort | TaskEnded | Draining | Drain | KvChanged | TopicMessage

__all__ = [
    "Abort",
    "AddNode",
    "AwaitStep",
    "BackedUp",
    "Backup",
    "Cancel",
    "CancelMany",
    "Changed",
    "Claim",
    "Claimed",
    "Cluster",
    "DeadLetterGroup",
    "DeadLetters",
    "DeclareSchedules",
    "DeleteSchedule",
    "Deliver",
    "Delivery",
    "Deregister",
    "Done",
    "Drain",
    "Drained",
    "Draining",
    "DrainWorker",
    "ErrorHandler",
    "Existing",
    "Extend",
    "Failure",
    "Failures",
    "ForgetMany",
    "GetCluster",
    "GetHealth",
    "GetSeries",
    "GetStats",
    "GetTask",
    "GetWorkflow",
    "GroupDeadLetters",
    "Health",
    "Heartbeat",
    "Import",
    "KvChange",
    "KvChanged",
    "KvDelete",
    "KvGet",
    "KvItem",
    "KvPage",
    "KvPut",
    "KvUnwatch",
    "KvWatch",
    "KvWritten",
    "Latency",
    "LEADER",
    "LimitKey",
    "LimitOverride",
    "Limits",
    "LINEARIZABLE",
    "ListFailures",
    "ListLimits",
    "ListQueues",
    "ListSchedules",
    "ListSteps",
    "ListTasks",
    "GetTimings",
    "SearchPage",
    "SearchTasks",
    "Timings",
    "TypeTimings",
    "ListWorkers",
    "LoadSteps",
    "LOCAL",
    "Member",
    "NodeView",
    "PauseQueue",
    "PauseSchedule",
    "Ping",
    "Publish",
    "Published",
    "Prefetch",
    "Purge",
    "Purged",
    "Push",
    "Queues",
    "QueueStats",
    "QueueView",
    "Register",
    "Registered",
    "RemoveNode",
    "Reply",
    "Request",
    "ResumeQueue",
    "Retry",
    "RetryMany",
    "SaveStep",
    "ScheduleDeleted",
    "SchedulePage",
    "ScheduleRun",
    "ScheduleSpec",
    "ScheduleView",
    "Series",
    "SetCapacity",
    "SetLimit",
    "SetSchedule",
    "Settle",
    "Settled",
    "SETTLED_LEASE_LOST",
    "SETTLED_OK",
    "SettleItem",
    "Signal",
    "Stats",
    "Step",
    "StepPage",
    "StepRef",
    "Submit",
    "Submitted",
    "SubmitWorkflow",
    "Subscribe",
    "TaskEnded",
    "TaskPage",
    "TaskRef",
    "TopicMessage",
    "TransferLeadership",
    "TriggerSchedule",
    "TypeStats",
    "Unsubscribe",
    "UpdateTask",
    "Watch",
    "Watching",
    "Workers",
    "WorkerView",
    "WorkflowNode",
    "WorkflowTree",
]
