"""Which number stands for which value class. A number is never reused; the first ten are fixed, ours start at 16."""

from __future__ import annotations

from enum import IntEnum

from tq import messages
from tq.messages import Push, Request
from tq.protocol.records import Record
from tq.protocol.request_schemas import REQUESTS
from tq.protocol.schemas import PUSHES


class FrameType(IntEnum):
    """The number after the length."""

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


TYPE_OF: dict[type[Request] | type[Push], FrameType] = {
    messages.Submit: FrameType.SUBMIT_TASK,
    messages.Claim: FrameType.CLAIM_TASK,
    messages.Settle: FrameType.TASK_RESULT,
    messages.Heartbeat: FrameType.HEARTBEAT,
    messages.GetTask: FrameType.QUERY_STATUS,
    messages.Cancel: FrameType.CANCEL_TASK,
    messages.ListTasks: FrameType.LIST_TASKS,
    messages.GetStats: FrameType.STATS,
    messages.Register: FrameType.REGISTER,
    messages.SetCapacity: FrameType.SET_CAPACITY,
    messages.Extend: FrameType.EXTEND,
    messages.Deregister: FrameType.DEREGISTER,
    messages.Deliver: FrameType.DELIVER,
    messages.Abort: FrameType.ABORT,
    messages.Watch: FrameType.WATCH,
    messages.TaskEnded: FrameType.TASK_ENDED,
    messages.Draining: FrameType.DRAINING,
    messages.Ping: FrameType.PING,
    messages.Retry: FrameType.RETRY_TASK,
    messages.Purge: FrameType.PURGE,
    messages.PauseQueue: FrameType.PAUSE_QUEUE,
    messages.ResumeQueue: FrameType.RESUME_QUEUE,
    messages.ListWorkers: FrameType.LIST_WORKERS,
    messages.GetCluster: FrameType.GET_CLUSTER,
    messages.GetHealth: FrameType.GET_HEALTH,
    messages.Backup: FrameType.BACKUP,
    messages.AddNode: FrameType.ADD_NODE,
    messages.RemoveNode: FrameType.REMOVE_NODE,
    messages.TransferLeadership: FrameType.TRANSFER_LEADERSHIP,
    messages.DrainWorker: FrameType.DRAIN_WORKER,
    messages.GetSeries: FrameType.GET_SERIES,
    messages.ListQueues: FrameType.LIST_QUEUES,
    messages.ListFailures: FrameType.LIST_FAILURES,
    messages.GroupDeadLetters: FrameType.GROUP_DEAD_LETTERS,
    messages.CancelMany: FrameType.CANCEL_MANY,
    messages.RetryMany: FrameType.RETRY_MANY,
    messages.ForgetMany: FrameType.FORGET_MANY,
    messages.Import: FrameType.IMPORT_TASKS,
    messages.Drain: FrameType.DRAIN,
}
"""Request or push class -> its frame type. Replies travel as ACK, errors as NACK."""

REQUEST_OF_TYPE: dict[int, Record] = {TYPE_OF[kind]: record for kind, record in REQUESTS.items()}  # type: ignore[index]
PUSH_OF_TYPE: dict[int, Record] = {TYPE_OF[kind]: record for kind, record in PUSHES.items()}  # type: ignore[index]
KNOWN_TYPES = frozenset(map(int, FrameType))
