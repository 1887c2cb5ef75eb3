"""The operation table: one row per request, with everything that clients and brokers need to know about it.

Other modules derive their lookup tables from `OPERATIONS` at import, so a request costs one lookup each.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, IntEnum, StrEnum, auto
from typing import NamedTuple, get_args

from tq import messages
from tq.messages import Push, Reply, Request
from tq.protocol.records import Record
from tq.protocol.schemas import PUSHES, schema_of
from tq.task import TaskView


class FrameType(IntEnum):
    """The byte after a frame's length. Numbers are never reused; 11 to 15 are reserved."""

    SUBMIT_TASK = 1
    CLAIM_TASK = 2
    TASK_RESULT = 3
    HEARTBEAT = 4
    ACK = 5
    NACK = 6
    QUERY_STATUS = 7
    CANCEL_TASK = 8
    LIST_TASKS = 9
    STATS = 10
    HELLO = 16
    WELCOME = 17
    CLOSE = 18
    REGISTER = 19
    SET_CAPACITY = 20
    EXTEND = 21
    DEREGISTER = 22
    DELIVER = 23
    ABORT = 24
    WATCH = 25
    TASK_ENDED = 26
    DRAINING = 27
    PING = 28
    RETRY_TASK = 29
    PURGE = 30
    PAUSE_QUEUE = 31
    RESUME_QUEUE = 32
    LIST_WORKERS = 33
    GET_CLUSTER = 34
    GET_HEALTH = 35
    BACKUP = 36
    ADD_NODE = 37
    REMOVE_NODE = 38
    TRANSFER_LEADERSHIP = 39
    DRAIN_WORKER = 40
    GET_SERIES = 41
    LIST_QUEUES = 42
    LIST_FAILURES = 43
    GROUP_DEAD_LETTERS = 44
    CANCEL_MANY = 45
    RETRY_MANY = 46
    FORGET_MANY = 47
    DRAIN = 48
    IMPORT_TASKS = 49
    UPDATE_TASK = 50
    KV_PUT = 54
    KV_GET = 55
    KV_DELETE = 56
    KV_WATCH = 57
    KV_UNWATCH = 58
    KV_CHANGED = 59
    PUBLISH = 60
    SUBSCRIBE = 61
    UNSUBSCRIBE = 62
    TOPIC_MESSAGE = 63
    PREFETCH = 65
    LIST_LIMITS = 66
    SET_LIMIT = 67
    SET_SCHEDULE = 73
    DECLARE_SCHEDULES = 74
    LIST_SCHEDULES = 75
    PAUSE_SCHEDULE = 76
    TRIGGER_SCHEDULE = 77
    DELETE_SCHEDULE = 78
    SEARCH_TASKS = 83
    GET_TIMINGS = 84
    SUBMIT_WORKFLOW = 90
    GET_WORKFLOW = 91
    SAVE_STEP = 92
    AWAIT_STEP = 93
    LOAD_STEPS = 94
    LIST_STEPS = 95
    SIGNAL = 96


class Permission(StrEnum):
    """The values of an API key's `permissions` setting."""

    SUBMIT_TASKS = "submit_tasks"
    READ_TASKS = "read_tasks"
    CANCEL_TASKS = "cancel_tasks"
    WORK_TASKS = "work_tasks"
    READ_KV = "read_kv"
    WRITE_KV = "write_kv"
    PUBLISH_TOPICS = "publish_topics"
    SUBSCRIBE_TOPICS = "subscribe_topics"
    ADMIN = "admin"
    """Includes all other permissions."""


class Idempotency(Enum):
    """Whether a request may be resent after an unknown outcome."""

    READ = auto()
    """Changes nothing."""
    SAFE_WRITE = auto()
    """A duplicate has no further effect."""
    CHECKED_WRITE = auto()
    """A duplicate has no further effect, but is rejected. Clients resend it and read the task to interpret a
    rejection. A forwarding node does not resend it."""
    UNSAFE_WRITE = auto()
    """Never resent: the caller gets OutcomeUnknown."""


class Route(Enum):
    """Which node of a cluster handles a request."""

    LEADER = auto()
    LOCAL = auto()
    """The node that received it."""
    BY_CONSISTENCY = auto()
    """The request's `consistency` field decides."""
    SESSION = auto()
    """The leader, over the connection that holds the worker's session."""
    MEMBERSHIP = auto()
    """The leader's Raft layer rather than its backend."""


class Operation(NamedTuple):
    """One request type. Its wire schema comes from the annotations of `request`.

    permission: None allows any authenticated caller.
    while_draining: accepted during shutdown, because it starts no new work.
    long_poll: a small request whose reply may take minutes; not counted against the in-flight byte limit.
    since: the protocol version that added the request.
    """

    request: type[Request]
    reply: type[Reply]
    frame: FrameType
    permission: Permission | None
    idempotency: Idempotency
    route: Route
    while_draining: bool = False
    long_poll: bool = False
    since: int = 1

    @property
    def is_rate_limited(self) -> bool:
        """Worker requests and health probes are exempt."""
        return self.permission not in (None, Permission.WORK_TASKS)


_TABLE = (
    Operation(
        messages.Submit,
        reply=messages.Submitted,
        frame=FrameType.SUBMIT_TASK,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.SAFE_WRITE,  # the client generates the task ids
        route=Route.LEADER,
    ),
    Operation(
        messages.GetTask,
        reply=TaskView,
        frame=FrameType.QUERY_STATUS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.BY_CONSISTENCY,
        long_poll=True,
    ),
    Operation(
        messages.Watch,
        reply=messages.Watching,
        frame=FrameType.WATCH,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
    ),
    Operation(
        messages.Cancel,
        reply=messages.TaskRef,
        frame=FrameType.CANCEL_TASK,
        permission=Permission.CANCEL_TASKS,
        idempotency=Idempotency.CHECKED_WRITE,
        route=Route.LEADER,
    ),
    Operation(
        messages.Retry,
        reply=messages.TaskRef,
        frame=FrameType.RETRY_TASK,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.UNSAFE_WRITE,  # the task may have run and failed again
        route=Route.LEADER,
    ),
    Operation(
        messages.UpdateTask,
        reply=messages.TaskRef,
        frame=FrameType.UPDATE_TASK,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.UNSAFE_WRITE,  # a resent run_now could skip the next backoff too
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.ListTasks,
        reply=messages.TaskPage,
        frame=FrameType.LIST_TASKS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.BY_CONSISTENCY,
    ),
    Operation(
        messages.SearchTasks,
        reply=messages.SearchPage,
        frame=FrameType.SEARCH_TASKS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.GetTimings,
        reply=messages.Timings,
        frame=FrameType.GET_TIMINGS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.Purge,
        reply=messages.Purged,
        frame=FrameType.PURGE,
        permission=Permission.ADMIN,
        idempotency=Idempotency.UNSAFE_WRITE,  # a resend would also delete newer tasks, and miscount
        route=Route.LEADER,
    ),
    Operation(
        messages.PauseQueue,
        reply=messages.Done,
        frame=FrameType.PAUSE_QUEUE,
        permission=Permission.ADMIN,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
    ),
    Operation(
        messages.ResumeQueue,
        reply=messages.Done,
        frame=FrameType.RESUME_QUEUE,
        permission=Permission.ADMIN,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
    ),
    Operation(
        messages.ListLimits,
        reply=messages.Limits,
        frame=FrameType.LIST_LIMITS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.SetLimit,
        reply=messages.Done,
        frame=FrameType.SET_LIMIT,
        permission=Permission.ADMIN,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.GetStats,
        reply=messages.Stats,
        frame=FrameType.STATS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.BY_CONSISTENCY,
    ),
    Operation(
        messages.ListWorkers,
        reply=messages.Workers,
        frame=FrameType.LIST_WORKERS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
    ),
    Operation(
        messages.GetCluster,
        reply=messages.Cluster,
        frame=FrameType.GET_CLUSTER,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LOCAL,
    ),
    Operation(
        messages.GetHealth,
        reply=messages.Health,
        frame=FrameType.GET_HEALTH,
        permission=None,
        idempotency=Idempotency.READ,
        route=Route.LOCAL,
        while_draining=True,
    ),
    Operation(
        messages.AddNode,
        reply=messages.Cluster,
        frame=FrameType.ADD_NODE,
        permission=Permission.ADMIN,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.MEMBERSHIP,
    ),
    Operation(
        messages.RemoveNode,
        reply=messages.Cluster,
        frame=FrameType.REMOVE_NODE,
        permission=Permission.ADMIN,
        idempotency=Idempotency.UNSAFE_WRITE,  # a resend would report an unknown node
        route=Route.MEMBERSHIP,
    ),
    Operation(
        messages.TransferLeadership,
        reply=messages.Cluster,
        frame=FrameType.TRANSFER_LEADERSHIP,
        permission=Permission.ADMIN,
        idempotency=Idempotency.UNSAFE_WRITE,  # the new leader would step down too
        route=Route.MEMBERSHIP,
    ),
    Operation(
        messages.Backup,
        reply=messages.BackedUp,
        frame=FrameType.BACKUP,
        permission=Permission.ADMIN,
        idempotency=Idempotency.UNSAFE_WRITE,  # the directory may exist by now
        route=Route.LOCAL,
    ),
    Operation(
        messages.DrainWorker,
        reply=messages.Drained,
        frame=FrameType.DRAIN_WORKER,
        permission=Permission.ADMIN,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
    ),
    Operation(
        messages.GetSeries,
        reply=messages.Series,
        frame=FrameType.GET_SERIES,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
    ),
    Operation(
        messages.ListQueues,
        reply=messages.Queues,
        frame=FrameType.LIST_QUEUES,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
    ),
    Operation(
        messages.ListFailures,
        reply=messages.Failures,
        frame=FrameType.LIST_FAILURES,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
    ),
    Operation(
        messages.GroupDeadLetters,
        reply=messages.DeadLetters,
        frame=FrameType.GROUP_DEAD_LETTERS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
    ),
    Operation(
        messages.CancelMany,
        reply=messages.Changed,
        frame=FrameType.CANCEL_MANY,
        permission=Permission.CANCEL_TASKS,
        idempotency=Idempotency.UNSAFE_WRITE,  # other tasks may match by now
        route=Route.LEADER,
    ),
    Operation(
        messages.RetryMany,
        reply=messages.Changed,
        frame=FrameType.RETRY_MANY,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.UNSAFE_WRITE,  # the tasks may have run and failed again
        route=Route.LEADER,
    ),
    Operation(
        messages.ForgetMany,
        reply=messages.Changed,
        frame=FrameType.FORGET_MANY,
        permission=Permission.ADMIN,
        idempotency=Idempotency.UNSAFE_WRITE,  # other tasks may match by now
        route=Route.LEADER,
    ),
    Operation(
        messages.Import,
        reply=messages.Changed,
        frame=FrameType.IMPORT_TASKS,
        permission=Permission.ADMIN,
        idempotency=Idempotency.SAFE_WRITE,  # existing ids are skipped
        route=Route.LEADER,
    ),
    Operation(
        messages.SetSchedule,
        reply=messages.ScheduleView,
        frame=FrameType.SET_SCHEDULE,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.DeclareSchedules,
        reply=messages.Done,
        frame=FrameType.DECLARE_SCHEDULES,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.ListSchedules,
        reply=messages.SchedulePage,
        frame=FrameType.LIST_SCHEDULES,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.PauseSchedule,
        reply=messages.ScheduleView,
        frame=FrameType.PAUSE_SCHEDULE,
        permission=Permission.CANCEL_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.TriggerSchedule,
        reply=messages.TaskRef,
        frame=FrameType.TRIGGER_SCHEDULE,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.DeleteSchedule,
        reply=messages.ScheduleDeleted,
        frame=FrameType.DELETE_SCHEDULE,
        permission=Permission.CANCEL_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.KvPut,
        reply=messages.KvWritten,
        frame=FrameType.KV_PUT,
        permission=Permission.WRITE_KV,
        idempotency=Idempotency.SAFE_WRITE,  # put_id identifies it
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.KvGet,
        reply=messages.KvPage,
        frame=FrameType.KV_GET,
        permission=Permission.READ_KV,
        idempotency=Idempotency.READ,
        route=Route.BY_CONSISTENCY,
        since=2,
    ),
    Operation(
        messages.KvDelete,
        reply=messages.Done,
        frame=FrameType.KV_DELETE,
        permission=Permission.WRITE_KV,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.KvWatch,
        reply=messages.Done,
        frame=FrameType.KV_WATCH,
        permission=Permission.READ_KV,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.KvUnwatch,
        reply=messages.Done,
        frame=FrameType.KV_UNWATCH,
        permission=Permission.READ_KV,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.Publish,
        reply=messages.Published,
        frame=FrameType.PUBLISH,
        permission=Permission.PUBLISH_TOPICS,
        idempotency=Idempotency.UNSAFE_WRITE,  # delivery is at most once
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.Subscribe,
        reply=messages.Done,
        frame=FrameType.SUBSCRIBE,
        permission=Permission.SUBSCRIBE_TOPICS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.Unsubscribe,
        reply=messages.Done,
        frame=FrameType.UNSUBSCRIBE,
        permission=Permission.SUBSCRIBE_TOPICS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.SubmitWorkflow,
        reply=messages.TaskRef,
        frame=FrameType.SUBMIT_WORKFLOW,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.SAFE_WRITE,  # the client generates the task ids
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.GetWorkflow,
        reply=messages.WorkflowTree,
        frame=FrameType.GET_WORKFLOW,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.BY_CONSISTENCY,
        since=2,
    ),
    Operation(
        messages.SaveStep,
        reply=messages.Step,
        frame=FrameType.SAVE_STEP,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        while_draining=True,
        since=2,
    ),
    Operation(
        messages.AwaitStep,
        reply=messages.Step,
        frame=FrameType.AWAIT_STEP,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.LEADER,
        while_draining=True,
        since=2,
    ),
    Operation(
        messages.LoadSteps,
        reply=messages.StepPage,
        frame=FrameType.LOAD_STEPS,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.READ,
        route=Route.LEADER,
        while_draining=True,
        since=2,
    ),
    Operation(
        messages.ListSteps,
        reply=messages.StepPage,
        frame=FrameType.LIST_STEPS,
        permission=Permission.READ_TASKS,
        idempotency=Idempotency.READ,
        route=Route.BY_CONSISTENCY,
        since=2,
    ),
    Operation(
        messages.Signal,
        reply=messages.TaskRef,
        frame=FrameType.SIGNAL,
        permission=Permission.SUBMIT_TASKS,
        idempotency=Idempotency.SAFE_WRITE,  # the client generates the signal id
        route=Route.LEADER,
        since=2,
    ),
    Operation(
        messages.Register,
        reply=messages.Registered,
        frame=FrameType.REGISTER,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,  # the session id identifies it
        route=Route.SESSION,
    ),
    Operation(
        messages.Heartbeat,
        reply=messages.Done,
        frame=FrameType.HEARTBEAT,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.SESSION,
        while_draining=True,
    ),
    Operation(
        messages.SetCapacity,
        reply=messages.Done,
        frame=FrameType.SET_CAPACITY,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.SESSION,
        while_draining=True,
    ),
    Operation(
        messages.Prefetch,
        reply=messages.Done,
        frame=FrameType.PREFETCH,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.SESSION,
        while_draining=True,
        since=2,
    ),
    Operation(
        messages.Claim,
        reply=messages.Claimed,
        frame=FrameType.CLAIM_TASK,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.UNSAFE_WRITE,  # the lost reply may hold leases; Register recovers them
        route=Route.SESSION,
        long_poll=True,
    ),
    Operation(
        messages.Settle,
        reply=messages.Settled,
        frame=FrameType.TASK_RESULT,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,  # the fencing token makes a duplicate a no-op
        route=Route.SESSION,
        while_draining=True,
    ),
    Operation(
        messages.Extend,
        reply=messages.Settled,
        frame=FrameType.EXTEND,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.SESSION,
        while_draining=True,
    ),
    Operation(
        messages.Deregister,
        reply=messages.Done,
        frame=FrameType.DEREGISTER,
        permission=Permission.WORK_TASKS,
        idempotency=Idempotency.SAFE_WRITE,
        route=Route.SESSION,
        while_draining=True,
    ),
    Operation(
        messages.Ping,
        reply=messages.Done,
        frame=FrameType.PING,
        permission=None,
        idempotency=Idempotency.READ,
        route=Route.LOCAL,
        while_draining=True,
    ),
)

_PUSH_FRAMES: dict[type[Push], FrameType] = {
    messages.Deliver: FrameType.DELIVER,
    messages.Abort: FrameType.ABORT,
    messages.TaskEnded: FrameType.TASK_ENDED,
    messages.Draining: FrameType.DRAINING,
    messages.Drain: FrameType.DRAIN,
    messages.KvChanged: FrameType.KV_CHANGED,
    messages.TopicMessage: FrameType.TOPIC_MESSAGE,
}

OPERATIONS: dict[type[Request], Operation] = {op.request: op for op in _TABLE}
REPLY_OF: dict[type[Request], type[Reply]] = {op.request: op.reply for op in _TABLE}
REQUESTS: dict[type, Record] = {kind: schema_of(kind, is_request=True) for kind in get_args(Request)}
TYPE_OF: dict[type[Request] | type[Push], FrameType] = {op.request: op.frame for op in _TABLE} | _PUSH_FRAMES
"""Frame type of each request and push. Replies use ACK and errors NACK."""
REQUEST_OF_TYPE: dict[int, Record] = {op.frame: REQUESTS[op.request] for op in _TABLE}
PUSH_OF_TYPE: dict[int, Record] = {frame: PUSHES[push] for push, frame in _PUSH_FRAMES.items()}
KNOWN_TYPES = frozenset(map(int, FrameType))


def requests_where(predicate: Callable[[Operation], bool]) -> frozenset[type[Request]]:
    """Return the request classes whose operation matches."""
    return frozenset(op.request for op in _TABLE if predicate(op))
