"""The audit log, for every request on every API."""

import json

import pytest

from tests.integration.broker.auth.api_clients import APIS, Recorder, server_parts
from tests.integration.broker.auth.keyring import key, keyring
from tests.support.logged import logged
from tests.support.samples import SAMPLES
from tq import messages as m
from tq.broker.auth.audit import (
    AUDITED,
    FAILURE_LINES_MAX,
    SUCCESS_LINES_MAX,
    WINDOW_MS,
    Actor,
    AuditLog,
    target_of,
)
from tq.broker.auth.permissions import principal
from tq.clock import ManualClock
from tq.errors import NotLeader, PermissionDenied
from tq.model import ids
from tq.model.task import COMPLETED, PENDING, EndedTask, FlowSpec, TaskSpec
from tq.protocol.operations import Idempotency, Permission, requests_where
from tq.telemetry import logs

OPS = Actor("ops", "10.0.0.1", "shop")
TASK_ID = ids.new_id()
SECRET = "sixteen bytes..."
"""As long as an id."""


def test_only_reads_running_work_and_bulk_writes_are_left_out() -> None:
    writes = requests_where(
        lambda op: op.idempotency is not Idempotency.READ and op.permission is not Permission.WORK_TASKS
    )
    assert writes - AUDITED == {m.Submit, m.SubmitWorkflow, m.KvPut, m.Publish}
    assert requests_where(lambda op: op.permission is Permission.CANCEL_TASKS) <= AUDITED


@pytest.mark.parametrize("name", APIS)
async def test_each_audited_request_is_logged_once_with_its_key_and_outcome(name: str) -> None:
    access = keyring(key("ops", "ops-token"), key("nobody", "weak-token", []))
    async with APIS[name].open(server_parts(access, Recorder())) as client:
        for request_type in APIS[name].offers:
            with logged("critical") as log:
                await client.send(request_type, "ops-token")
                if request_type in AUDITED:
                    await client.send(request_type, "weak-token")
            fields = ("request", "address", "namespace", "key", "outcome")
            found = [tuple(line[field] for field in fields) for line in log.lines("audit")]
            common = (request_type.__name__, "127.0.0.1", "default")
            expected = [(*common, "ops", "UNSUPPORTED"), (*common, "nobody", "PERMISSION_DENIED")]
            assert found == (expected if request_type in AUDITED else [])
            assert "-token" not in log.text


@pytest.mark.parametrize("name", APIS)
async def test_a_denial_names_its_target(name: str) -> None:
    with logged() as log:
        async with APIS[name].open(server_parts(keyring(key("ci", "token", [])), Recorder())) as client:
            await client.send(m.Cancel, "token")
    assert log.lines("audit")[0]["target"] == {"task_id": ids.to_text(SAMPLES[m.Cancel].request.task_id)}


_SPEC = TaskSpec(
    TASK_ID,
    "bill",
    SECRET.encode(),
    unique_key=SECRET,
    metadata={"tenant": SECRET},
    flow=FlowSpec(concurrency=1, concurrency_key=SECRET),
)
_SCHEDULE = m.ScheduleSpec("nightly", _SPEC, "@daily")
_ENDED = EndedTask(TASK_ID, "bill", COMPLETED, SECRET.encode(), SECRET.encode(), SECRET)
_ID = ids.to_text(TASK_ID)


@pytest.mark.parametrize(
    ("message", "target"),
    [
        (m.Purge(PENDING, queue="mail"), {"state": "pending", "queue": "mail", "limit": 1000}),
        (m.Signal(TASK_ID, "ok", TASK_ID, SECRET.encode()), {"task_id": _ID, "name": "ok", "signal_id": _ID}),
        (m.PauseSchedule("nightly", False), {"name": "nightly", "paused": False}),
        (m.UpdateTask(TASK_ID, priority=0), {"task_id": _ID, "priority": 0}),
        (m.KvDelete("flags", ""), {"key": "flags", "field": ""}),
        (m.Import((_ENDED,)), {"tasks": [_ID], "count": 1}),
        (m.CancelMany((TASK_ID,) * 500), {"task_ids": [_ID] * 100, "count": 500, "limit": 500}),
        (
            m.SetSchedule(_SCHEDULE),
            {"name": "nightly", "cron": "@daily", "tz": "UTC", "task_type": "bill", "queue": "default"},
        ),
        (
            m.DeclareSchedules(TASK_ID, 1, (_SCHEDULE,)),
            {"session_id": _ID, "started_ms": 1, "schedules": ["nightly"], "count": 1},
        ),
    ],
)
def test_a_target_has_no_payload_argument_or_value(message: m.Request, target: dict[str, object]) -> None:
    assert target_of(message) == target


def test_lines_are_json_in_a_text_log_and_report_the_effect() -> None:
    replies: list[object] = []
    with logged() as log:
        logs.configure("error", "text", log.stream)
        on_reply = AuditLog(lambda: 0).recording(OPS, m.Purge(PENDING), replies.append)
        on_reply(NotLeader())
        on_reply(m.Purged(7, False))
    line = json.loads(log.text)
    assert (line["outcome"], line["purged"], line["namespace"], len(replies)) == ("ok", 7, "shop", 2)


def test_a_flood_is_counted_and_hides_no_other_request() -> None:
    clock = ManualClock()
    audit = AuditLog(clock.monotonic_ms)
    with logged() as log:
        for _ in range(SUCCESS_LINES_MAX + 5):
            audit.record(OPS, "Cancel", {}, m.Done())
            audit.record(OPS, "Cancel", {}, PermissionDenied())
        audit.record(OPS, "Purge", {}, m.Done())
        clock.advance(WINDOW_MS)
        audit.sweep()
    assert len(log.lines("audit")) == SUCCESS_LINES_MAX + FAILURE_LINES_MAX + 1
    assert {line["outcome"]: line["count"] for line in log.lines("audit_withheld")} == {
        "ok": 5,
        "PERMISSION_DENIED": SUCCESS_LINES_MAX + 5 - FAILURE_LINES_MAX,
    }


async def test_a_key_that_names_another_namespace_is_logged() -> None:
    service, refusals = server_parts(keyring(), Recorder()).service, []

    with logged() as log:
        service.select(principal("ci", [], namespace="staging"), "shop", refusals.append, "10.0.0.1")

    (line,) = log.lines("audit")
    assert [line[field] for field in ("key", "address", "request", "target", "outcome")] == [
        *("ci", "10.0.0.1", "SelectNamespace", {"namespace": "shop"}, refusals[0].code)
    ]


def test_a_deletion_is_logged_under_the_deleted_namespace() -> None:
    with logged() as log:
        AuditLog(ManualClock().monotonic_ms).recording(OPS, m.DeleteNamespace("blog"), lambda _: None)(
            m.Done()
        )

    assert log.lines("audit")[0]["namespace"] == "blog"
