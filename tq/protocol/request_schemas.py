"""What a broker reads: the shape of a task and of every request, with all bounds."""

from __future__ import annotations

from typing import Any

from tq import limits, messages
from tq.protocol.fields import Blob, Field, FieldError, Flag, Id, Int, Line, ListOf, Metadata, Nullable, Text
from tq.protocol.records import Constrained, Record
from tq.retry import CUSTOM, CUSTOM_DELAYS_MAX, DELAY_MS_MAX, STRATEGIES, RetryPolicy
from tq.task import (
    COMPLETED,
    DEPENDENCIES_MAX,
    ENDED_STATES,
    ERROR_CHARS_MAX,
    NAME_CHARS_MAX,
    PAYLOAD_BYTES_MAX,
    PRIORITY_MAX,
    RETRIES_MAX,
    TIMEOUT_MS_MAX,
    UNIQUE_KEY_CHARS_MAX,
    Cause,
    EndedTask,
    TaskSpec,
)

# ---------------------------------------------------------------- kinds that many records use

ID = Id()
NUMBER = Int()
FLAG = Flag()
NAME = Line(NAME_CHARS_MAX, chars_min=1)
NAME_OR_NONE = Line(NAME_CHARS_MAX)
NOTE = Line(limits.TEXT_CHARS_MAX)
PAYLOAD = Blob(PAYLOAD_BYTES_MAX)
TIME = Int(0, limits.TIME_MS_MAX)
DELAY = Int(0, DELAY_MS_MAX)
STATE = Int(0, ENDED_STATES[-1])

# ---------------------------------------------------------------- tasks

POLICY = Record(
    RetryPolicy,
    strategy=Int(0, len(STRATEGIES) - 1),
    base_ms=DELAY,
    factor_permille=Int(1000, limits.FACTOR_PERMILLE_MAX),
    cap_ms=DELAY,
    jitter_permille=Int(0, 1000),
    delays_ms=ListOf(DELAY, CUSTOM_DELAYS_MAX),
)


def _has_its_delays(policy: tuple[Any, ...]) -> None:
    if policy[0] == CUSTOM and not policy[-1]:
        raise FieldError(f"0 items; the custom strategy takes 1 to {CUSTOM_DELAYS_MAX}").within(".delays_ms")


RETRY = Constrained(POLICY, _has_its_delays, given="strategy")


def _has_its_key(task: tuple[Any, ...]) -> None:
    if not task[12]:
        raise FieldError("is given without a unique_key").within(".unique_ttl_ms")


def _has_one_start(task: tuple[Any, ...]) -> None:
    if task[6]:
        raise FieldError("and delay_ms are both given; one of them says when").within(".schedule_at_ms")


TASK = Record(
    TaskSpec,
    task_id=ID,
    task_type=NAME,
    payload=PAYLOAD,
    queue=NAME,
    priority=Int(0, PRIORITY_MAX),
    schedule_at_ms=TIME,
    delay_ms=DELAY,
    timeout_ms=Int(1, TIMEOUT_MS_MAX),
    max_retries=Int(0, RETRIES_MAX),
    retry=Nullable(RETRY),
    dependencies=ListOf(ID, DEPENDENCIES_MAX, distinct=True),
    expires_at_ms=TIME,
    unique_key=Line(UNIQUE_KEY_CHARS_MAX),
    unique_ttl_ms=DELAY,
    metadata=Metadata(),
)


def _have_few_dependencies(tasks: tuple[Any, ...]) -> None:
    count = sum([len(task[10]) for task in tasks])
    if count > limits.BATCH_DEPENDENCIES_MAX:
        raise FieldError(f"{count} dependencies in all; 0 to {limits.BATCH_DEPENDENCIES_MAX}")


NEW_TASK = Constrained(
    Constrained(TASK, _has_one_start, given="schedule_at_ms"), _has_its_key, given="unique_ttl_ms"
)
TASKS = ListOf(NEW_TASK, limits.BATCH_ITEMS_MAX, distinct=True, alike=True, rule=_have_few_dependencies)

ENDED_TASK = Record(
    EndedTask,
    task_id=ID,
    task_type=NAME,
    state=Int(COMPLETED, ENDED_STATES[-1]),
    payload=PAYLOAD,
    result=PAYLOAD,
    error=Text(ERROR_CHARS_MAX, cut=True),
    queue=NAME,
    priority=Int(0, PRIORITY_MAX),
    timeout_ms=Int(1, TIMEOUT_MS_MAX),
    max_retries=Int(0, RETRIES_MAX),
    retry=Nullable(RETRY),
    failures=Int(0, RETRIES_MAX + 1),
    worker_id=NAME_OR_NONE,
    created_ms=TIME,
    started_ms=TIME,
    ended_ms=TIME,
    metadata=Metadata(),
)

# ---------------------------------------------------------------- requests

SETTLE_ITEM = Record(
    messages.SettleItem,
    task_id=ID,
    token=NUMBER,
    cause=Int(0, max(Cause)),
    result=PAYLOAD,
    error=Text(ERROR_CHARS_MAX, cut=True),
    delay_ms=Int(-1, DELAY_MS_MAX),
)
HELD = Record(tuple, task_id=ID, token=NUMBER)
_EXTENSION = Record(tuple, task_id=ID, token=NUMBER, ms=Int(1, TIMEOUT_MS_MAX))
_PROGRESS = Record(tuple, task_id=ID, permille=Int(0, 1000), text=Text(limits.PROGRESS_CHARS_MAX, cut=True))
_CAPACITY = Int(0, limits.CAPACITY_MAX)
_CONSISTENCY = Int(messages.LOCAL, messages.LINEARIZABLE)
_FINGERPRINT = Line(limits.FINGERPRINT_CHARS_MAX)
_MANY: dict[str, Field] = {
    "task_ids": ListOf(ID, limits.CHANGE_TASKS_MAX, distinct=True),
    "state": STATE,
    "task_type": NAME_OR_NONE,
    "queue": NAME_OR_NONE,
    "limit": Int(1, limits.CHANGE_TASKS_MAX),
    "cursor": NUMBER,
}
"""What is the same in the requests about many tasks."""

REQUESTS: dict[type[tuple[Any, ...]], Record] = {
    record.kind: record
    for record in (
        Record(messages.Submit, tasks=TASKS),
        Record(
            messages.GetTask,
            task_id=ID,
            wait_ms=Int(0, limits.GET_WAIT_MS_MAX),
            with_payload=FLAG,
            consistency=_CONSISTENCY,
            with_result=FLAG,
        ),
        Record(messages.Watch, task_ids=ListOf(ID, limits.BATCH_ITEMS_MAX, distinct=True)),
        Record(messages.Cancel, task_id=ID, force=FLAG),
        Record(messages.Retry, task_id=ID, max_retries=Int(-1, RETRIES_MAX)),
        Record(
            messages.ListTasks,
            state=STATE,
            task_type=NAME_OR_NONE,
            queue=NAME_OR_NONE,
            limit=Int(1, limits.PAGE_TASKS_MAX),
            offset=Int(0, limits.PAGE_OFFSET_MAX),
            cursor=NUMBER,
            consistency=_CONSISTENCY,
            worker_id=NAME_OR_NONE,
            fingerprint=_FINGERPRINT,
            oldest_first=FLAG,
            with_result=FLAG,
        ),
        Record(
            messages.Purge,
            state=Int(1, ENDED_STATES[-1]),
            older_than_ms=NUMBER,
            queue=NAME_OR_NONE,
            task_type=NAME_OR_NONE,
            limit=Int(1, limits.PURGE_TASKS_MAX),
        ),
        Record(messages.PauseQueue, queue=NAME, reason=NOTE),
        Record(messages.ResumeQueue, queue=NAME),
        Record(messages.GetStats, consistency=_CONSISTENCY),
        Record(messages.ListWorkers),
        Record(messages.GetCluster, own=FLAG),
        Record(messages.GetHealth),
        Record(
            messages.AddNode,
            node_id=NAME,
            address=Line(limits.TEXT_CHARS_MAX, chars_min=1),
            votes=FLAG,
        ),
        Record(messages.DrainWorker, worker=NAME),
        Record(messages.GetSeries),
        Record(messages.ListQueues),
        Record(messages.ListFailures, limit=Int(1, limits.FAILURES_MAX)),
        Record(messages.GroupDeadLetters, task_type=NAME_OR_NONE, queue=NAME_OR_NONE),
        Record(messages.CancelMany, **_MANY, force=FLAG),
        Record(messages.RetryMany, **_MANY, fingerprint=_FINGERPRINT, max_retries=Int(-1, RETRIES_MAX)),
        Record(messages.ForgetMany, **_MANY, fingerprint=_FINGERPRINT),
        Record(messages.Import, tasks=ListOf(ENDED_TASK, limits.CHANGE_TASKS_MAX, distinct=True, alike=True)),
        Record(messages.RemoveNode, node_id=NAME),
        Record(messages.TransferLeadership, node_id=NAME_OR_NONE),
        Record(messages.Backup, directory=Line(limits.PATH_CHARS_MAX, chars_min=1)),
        Record(
            messages.Register,
            session_id=ID,
            worker_id=NAME,
            queues=ListOf(NAME, limits.NAMES_MAX, items_min=1),
            task_types=ListOf(NAME, limits.NAMES_MAX, items_min=1),
            capacity=_CAPACITY,
            holds=ListOf(HELD, limits.BATCH_ITEMS_MAX, distinct=True),
            heartbeat_ms=Int(limits.HEARTBEAT_MS_MIN, limits.HEARTBEAT_MS_MAX),
            host=NOTE,
            pid=NUMBER,
            version=NOTE,
        ),
        Record(
            messages.Heartbeat,
            running=_CAPACITY,
            cpu_percent=NUMBER,
            memory_bytes=NUMBER,
            progress=ListOf(_PROGRESS, limits.BATCH_ITEMS_MAX),
        ),
        Record(messages.SetCapacity, capacity=_CAPACITY),
        Record(
            messages.Claim,
            limit=Int(1, limits.CLAIM_TASKS_MAX),
            wait_ms=Int(0, limits.CLAIM_WAIT_MS_MAX),
        ),
        Record(messages.Settle, items=ListOf(SETTLE_ITEM, limits.BATCH_ITEMS_MAX)),
        Record(messages.Extend, items=ListOf(_EXTENSION, limits.BATCH_ITEMS_MAX)),
        Record(messages.Deregister),
        Record(messages.Ping),
    )
}
"""request class -> its record, bounded; total over Request (a test checks it)."""
