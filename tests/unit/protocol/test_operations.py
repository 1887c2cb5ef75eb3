"""The operation table is complete and its frame numbers are stable."""

from typing import Any, get_args

from tests.support.samples import SAMPLES
from tq import messages
from tq.model.limits import STACK_WAIT_MS
from tq.model.task import TaskSpec
from tq.protocol.operations import (
    OPERATIONS,
    PUSH_OF_TYPE,
    REPLY_OF,
    REQUEST_OF_TYPE,
    TYPE_OF,
    FrameType,
    Route,
    requests_where,
    wait_ms_of,
)
from tq.protocol.schemas import PUSHES, request_schema, schema_of

OTHER_FRAMES = {
    5: "ACK",
    6: "NACK",
    16: "HELLO",
    17: "WELCOME",
    18: "CLOSE",
    23: "DELIVER",
    24: "ABORT",
    26: "TASK_ENDED",
    27: "DRAINING",
    48: "DRAIN",
    59: "KV_CHANGED",
    63: "TOPIC_MESSAGE",
    69: "RECALL",
    116: "STACK_WANTED",
    122: "PROFILE_WANTED",
    127: "HELD",
}
"""The frames that are not requests. Append only: a released number is never reused."""


def fields_of(kind: Any) -> tuple[str, ...]:
    return tuple(kind._fields)


def test_no_number_changes_its_meaning() -> None:
    frames = {request: SAMPLES[request].frame for request in OPERATIONS}

    assert {request: (TYPE_OF[request], TYPE_OF[request].name) for request in OPERATIONS} == frames
    assert {int(kind): kind.name for kind in FrameType} == OTHER_FRAMES | dict(frames.values())


def test_every_request_has_a_number_and_a_reply() -> None:
    requests = set(get_args(messages.Request))

    assert set(REQUEST_OF_TYPE.values()) == requests
    assert set(REPLY_OF) == requests


def test_every_push_has_a_number_and_a_schema() -> None:
    pushes = set(get_args(messages.Push))

    assert set(PUSHES) == pushes
    assert {record.cls for record in PUSH_OF_TYPE.values()} == pushes


def test_no_two_classes_share_a_number() -> None:
    assert len(set(TYPE_OF.values())) == len(TYPE_OF)


def test_every_message_has_a_schema_that_names_its_fields_in_order() -> None:
    records = [*map(request_schema, OPERATIONS), *map(schema_of, get_args(messages.Reply)), *PUSHES.values()]

    assert [record.names for record in records] == [fields_of(record.cls) for record in records]


def test_submit_decodes_to_task_specs() -> None:
    submit = request_schema(messages.Submit).read((((b"i" * 16, "echo"),),))

    assert submit == messages.Submit((TaskSpec(b"i" * 16, "echo"),))
    assert type(submit[0][0]) is TaskSpec


def test_requests_with_a_consistency_field_are_routed_by_it() -> None:
    routed = requests_where(lambda op: op.route is Route.BY_CONSISTENCY)

    assert routed == {kind for kind in OPERATIONS if "consistency" in kind._fields}


def test_only_worker_requests_and_probes_are_exempt_from_rate_limits() -> None:
    exempt = requests_where(lambda op: not op.is_rate_limited)

    assert exempt == requests_where(lambda op: op.route is Route.SESSION) | {
        messages.Ping,
        messages.GetHealth,
        messages.SaveStep,
        messages.AwaitStep,
        messages.HoldWait,
        messages.LoadSteps,
        messages.LoadResults,
        messages.Emit,
        messages.PublishValues,
    }


def test_writes_are_audited_unless_they_are_routine_or_a_workers() -> None:
    audited = {request for request, operation in OPERATIONS.items() if operation.is_audited}

    assert audited >= {messages.Cancel, messages.Purge, messages.Backup}
    assert audited.isdisjoint({messages.GetTask, messages.Submit, messages.Settle})


def test_only_a_read_that_waits_has_a_waiting_time() -> None:
    assert wait_ms_of(messages.GetTask(bytes(16), wait_ms=5)) == 5
    assert wait_ms_of(messages.GetProfile(wait_ms=500)) == 500 + STACK_WAIT_MS
    assert wait_ms_of(messages.Ping()) == 0
