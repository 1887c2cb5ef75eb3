"""The operation table is complete and its frame numbers are stable."""

from __future__ import annotations

from typing import Any, get_args

from tq import messages
from tq.protocol.operations import (
    PUSH_OF_TYPE,
    REPLY_OF,
    REQUEST_OF_TYPE,
    REQUESTS,
    TYPE_OF,
    FrameType,
    Route,
    requests_where,
)
from tq.protocol.schemas import PUSHES, REPLIES
from tq.task import TaskSpec

GOLDEN = {
    1: "SUBMIT_TASK",
    2: "CLAIM_TASK",
    3: "TASK_RESULT",
    4: "HEARTBEAT",
    5: "ACK",
    6: "NACK",
    7: "QUERY_STATUS",
    8: "CANCEL_TASK",
    9: "LIST_TASKS",
    10: "STATS",
    16: "HELLO",
    17: "WELCOME",
    18: "CLOSE",
    19: "REGISTER",
    20: "SET_CAPACITY",
    21: "EXTEND",
    22: "DEREGISTER",
    23: "DELIVER",
    24: "ABORT",
    25: "WATCH",
    26: "TASK_ENDED",
    27: "DRAINING",
    28: "PING",
    29: "RETRY_TASK",
    30: "PURGE",
    31: "PAUSE_QUEUE",
    32: "RESUME_QUEUE",
    33: "LIST_WORKERS",
    34: "GET_CLUSTER",
    35: "GET_HEALTH",
    36: "BACKUP",
    37: "ADD_NODE",
    38: "REMOVE_NODE",
    39: "TRANSFER_LEADERSHIP",
    40: "DRAIN_WORKER",
    41: "GET_SERIES",
    42: "LIST_QUEUES",
    43: "LIST_FAILURES",
    44: "GROUP_DEAD_LETTERS",
    45: "CANCEL_MANY",
    46: "RETRY_MANY",
    47: "FORGET_MANY",
    48: "DRAIN",
    49: "IMPORT_TASKS",
    50: "UPDATE_TASK",
    54: "KV_PUT",
    55: "KV_GET",
    56: "KV_DELETE",
    57: "KV_WATCH",
    58: "KV_UNWATCH",
    59: "KV_CHANGED",
    60: "PUBLISH",
    61: "SUBSCRIBE",
    62: "UNSUBSCRIBE",
    63: "TOPIC_MESSAGE",
    64: "KV_LIST",
    65: "PREFETCH",
    66: "LIST_LIMITS",
    67: "SET_LIMIT",
    68: "REOPEN_LIMIT",
    69: "RECALL",
    73: "SET_SCHEDULE",
    74: "DECLARE_SCHEDULES",
    75: "LIST_SCHEDULES",
    76: "PAUSE_SCHEDULE",
    77: "TRIGGER_SCHEDULE",
    78: "DELETE_SCHEDULE",
    83: "SEARCH_TASKS",
    84: "GET_TIMINGS",
    90: "SUBMIT_WORKFLOW",
    91: "GET_WORKFLOW",
    92: "SAVE_STEP",
    93: "AWAIT_STEP",
    94: "LOAD_STEPS",
    95: "LIST_STEPS",
    125: "GET_TIMELINE",
    96: "SIGNAL",
    100: "CREATE_NAMESPACE",
    101: "UPDATE_NAMESPACE",
    102: "DELETE_NAMESPACE",
    103: "LIST_NAMESPACES",
    110: "EMIT",
    111: "READ_STREAM",
    115: "GET_STACK",
    116: "STACK_WANTED",
    117: "REPORT_STACK",
    120: "LIST_RELEASES",
}
"""Append only: a released number is never reused."""


def fields_of(kind: Any) -> tuple[str, ...]:
    return tuple(kind._fields)


def test_no_number_changes_its_meaning() -> None:
    assert {int(kind): kind.name for kind in FrameType} == GOLDEN


def test_every_request_has_a_number_and_a_schema() -> None:
    requests = set(get_args(messages.Request))

    assert set(REQUESTS) == requests
    assert {record.cls for record in REQUEST_OF_TYPE.values()} == requests
    assert set(REPLY_OF) == requests


def test_every_reply_has_a_schema() -> None:
    assert set(REPLIES) == set(get_args(messages.Reply))


def test_every_push_has_a_number_and_a_schema() -> None:
    pushes = set(get_args(messages.Push))

    assert set(PUSHES) == pushes
    assert {record.cls for record in PUSH_OF_TYPE.values()} == pushes


def test_no_two_classes_share_a_number() -> None:
    assert len(set(TYPE_OF.values())) == len(TYPE_OF)


def test_schemas_name_the_fields_of_their_classes_in_order() -> None:
    records = [*REQUESTS.values(), *REPLIES.values(), *PUSHES.values()]

    assert [record.names for record in records] == [fields_of(record.cls) for record in records]


def test_submit_decodes_to_task_specs() -> None:
    submit = REQUESTS[messages.Submit].read((((b"i" * 16, "echo"),),))

    assert submit == messages.Submit((TaskSpec(b"i" * 16, "echo"),))
    assert type(submit[0][0]) is TaskSpec


def test_requests_with_a_consistency_field_are_routed_by_it() -> None:
    routed = requests_where(lambda op: op.route is Route.BY_CONSISTENCY)

    assert routed == {kind for kind in REQUESTS if "consistency" in kind._fields}


def test_only_worker_requests_and_probes_are_exempt_from_rate_limits() -> None:
    exempt = requests_where(lambda op: not op.is_rate_limited)

    assert exempt == requests_where(lambda op: op.route is Route.SESSION) | {
        messages.Ping,
        messages.GetHealth,
        messages.SaveStep,
        messages.AwaitStep,
        messages.LoadSteps,
        messages.Emit,
    }
