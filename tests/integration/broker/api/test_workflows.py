"""Workflows, steps and signals over REST, gRPC and tq-admin, with a real broker and worker."""

import json
import uuid
from base64 import b64decode

import grpc
import msgpack
import pytest

from tests.integration.broker.api.rest_workflows import finished, submit, task
from tests.support.json_schemas import conforming
from tests.support.waiting import wait_until
from tq.broker.api.rest.models.workflows import read_workflow
from tq.broker.api.workflows import send_parts
from tq.broker.engine.workflows import results
from tq.broker.machine.workflows import passes
from tq.errors import OutcomeUnknown
from tq.json_views.workflows import STEP_PAGE, WORKFLOW, decodable_steps
from tq.messages import Step, StepPage
from tq.model import ids
from tq.proto import schedules_pb2, taskqueue_pb2
from tq.proto import workflows_pb2 as pb
from tq.proto.schedules_pb2_grpc import SchedulesStub
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub
from tq.proto.workflows_pb2_grpc import WorkflowsStub

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@pytest.fixture(scope="module")
def stub(addresses):
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        yield WorkflowsStub(channel)


def spec(task_type, payload=b"", *, queue="flows", **options):
    return {"task": {"task_type": task_type, "queue": queue, "payload": payload}, **options}


def result(http, task_id):
    found = finished(http, task_id)
    assert found["status"] == "completed", found
    return msgpack.unpackb(b64decode(found["result"]), ext_hook=lambda _, data: int(data))


def awaiting_approval(http):
    task_id = submit(http, task("approve"))
    wait_until(lambda: http.get(f"/tasks/{task_id}/steps").json()["total"] == 3)
    return task_id


def test_rest_workflow_passes_results_and_is_idempotent(http):
    members = [task("add", [1]), task("add", {"y": 2}), task("add", {"args": [3]}), task("add", 2**70)]
    body = {
        "task_id": str(uuid.uuid4()),
        "chain": [task("add", [4, 6]), {"group": [*members, task("add", [5], input="none")]}, task("total")],
    }
    task_id = submit(http, body, headers={"traceparent": TRACEPARENT})
    assert result(http, task_id) == 2**70 + 51
    tree = http.get(f"/workflows/{task_id}")
    nodes = conforming(WORKFLOW, tree.json())["nodes"]
    assert [each["role"] for each in nodes] == ["chain", "task", "group", *["task"] * 6]
    assert [each["parent_id"] for each in nodes] == [
        None,
        *[task_id] * 2,
        *[nodes[2]["task_id"]] * 5,
        task_id,
    ]
    assert finished(http, nodes[1]["task_id"])["metadata"]["traceparent"] == TRACEPARENT

    assert submit(http, body) == task_id == body["task_id"]
    assert http.get(f"/workflows/{task_id}").json() == tree.json()


PUBLISHED = "Decimal('1.50') False datetime.date(2030, 1, 2)"
DRAFT = {"is_draft": "false", "on": "2030-01-02"}


def test_later_members_get_converted_arguments_and_an_unchanged_result(http, stub):
    members = [spec("price"), spec("publish", json.dumps(list(DRAFT.values())).encode())]
    over_grpc = stub.SubmitWorkflow(pb.SubmitWorkflowRequest(workflow={"chain": {"members": members}}))
    over_rest = submit(http, {"chain": [task("price"), task("publish", DRAFT)]})
    assert result(http, over_rest) == result(http, over_grpc.task_id) == f"{PUBLISHED} False"


@pytest.mark.parametrize("number", [ord("$"), ord("1"), 150])
def test_a_small_integer_from_a_chain_is_not_shown_as_text(http, addresses, admin, number):
    last = task("add")
    last_id = last["task"]["task_id"] = str(uuid.uuid4())
    chain_id = submit(http, {"chain": [task("add", [number]), {"chain": [last]}]})

    with grpc.insecure_channel(addresses["grpc"]) as channel:
        for task_id in (chain_id, last_id):
            assert finished(http, task_id)["result_decoded"] == {"format": "msgpack", "value": number}
            asked = taskqueue_pb2.GetTaskStatusRequest(task_id=task_id, with_payload=True)
            assert TaskQueueStub(channel).GetTaskStatus(asked).result_json == str(number)
            assert admin.run("status", task_id).out.split()[-1] == str(number)


@pytest.mark.parametrize(
    ("metadata", "shown"), [({}, "'2030-01-02'"), ({"tq.convert": "1"}, "datetime.date(2030, 1, 2)")]
)
def test_a_member_may_ask_for_the_previous_result_to_be_converted(http, metadata, shown):
    last = task("show_date")
    last["task"]["metadata"] = metadata

    assert result(http, submit(http, {"chain": [task("add", ["2030", "-01-02"]), last]})) == shown


def test_error_handler_gets_converted_arguments(http):
    handler = task("publish", DRAFT)
    handler_id = handler["task"]["task_id"] = str(uuid.uuid4())
    finished(http, submit(http, {"chain": [task("fail_once", ["handled"])], "on_error": handler}))
    assert "' False datetime.date(2030, 1, 2)" in result(http, handler_id)


@pytest.mark.parametrize("arguments", [{"is_daft": True}, {"is_draft": "perhaps"}, None])
def test_member_whose_arguments_do_not_fit_is_dead_lettered_at_once(http, arguments):
    member = task("publish", arguments)
    member_id = member["task"]["task_id"] = str(uuid.uuid4())
    submit(http, {"chain": [task("price"), member]})
    found = finished(http, member_id)
    assert (found["status"], found["retry_count"]) == ("dead_letter", 0)
    assert "is_draft" in found["error"]


def test_tolerant_group_shows_its_failures_as_json(http, stub):
    members = [spec("add", b"[1]"), spec("fail_once", b'["grpc"]')]
    request = pb.SubmitWorkflowRequest(workflow={"group": {"members": members, "return_exceptions": True}})
    body = {"group": [task("add", [1]), task("fail_once", ["rest"])], "return_exceptions": True}
    for task_id in (stub.SubmitWorkflow(request).task_id, submit(http, body)):
        first, second = finished(http, task_id)["result_decoded"]["value"]
        assert (first, second["task_failed"], second["status"]) == (1, True, "dead_letter")
        assert "out of paper" in second["error"]
    refused = http.post("/workflows", json={"chain": [task("add", [1])], "return_exceptions": True})
    assert "only to a group" in refused.json()["error"]
    with pytest.raises(grpc.RpcError, match="only to a group"):
        stub.SubmitWorkflow(pb.SubmitWorkflowRequest(workflow={"chain": request.workflow.group}))


def test_schedule_runs_a_json_workflow(http, addresses):
    body = {"workflow": {"chain": [task("price"), task("publish", DRAFT)]}, "cron": "@yearly"}
    assert http.put("/workflow-schedules/rest", json=body).json()["workflow"] == "price | publish"
    members = [spec("price"), spec("publish", json.dumps(DRAFT).encode())]
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        set_schedule, request = SchedulesStub(channel).SetSchedule, schedules_pb2.SetScheduleRequest
        shown = set_schedule(request(name="grpc", cron="@yearly", workflow={"chain": {"members": members}}))
        assert shown.workflow == "price | publish"
        with pytest.raises(grpc.RpcError, match="at most 100"):
            set_schedule(request(name="x", cron="@yearly", workflow={"chain": {"members": members * 50}}))
    for name in ("rest", "grpc"):
        assert result(http, http.post(f"/schedules/{name}/trigger").json()["task_id"]) == f"{PUBLISHED} True"
    assert http.put("/workflow-schedules/x/pause", json=body).status_code == 400
    for changes, text in [
        ({"workflow": None}, "workflow"),
        ({"workflow": 5}, "workflow"),
        ({"workflow": {"group": [{}] * 5_000}}, "at most 100"),
        ({"workflow": {"group": [{"task": {}}]}}, "workflow.group[0].task.task_type"),
    ]:
        refused = http.put("/workflow-schedules/x", json=body | changes)
        assert refused.status_code == 400 and text in refused.json()["error"]


def test_raw_results_become_payloads(http):
    shout = task("shout", input="payload", raw_result=True)
    task_id = submit(http, {"chain": [task("shout", "hi", raw_result=True), shout]})
    assert b64decode(finished(http, task_id)["result"]) == b'"HI"!!'


@pytest.mark.parametrize("is_declared", [True, False])
def test_one_raw_byte_from_a_chain_is_not_shown_as_an_integer(http, is_declared):
    members = [task("add", [1]), task("shout", input="none", raw_result=is_declared)]
    shown = finished(http, submit(http, {"chain": members}))
    assert (shown["result_decoded"], shown["metadata"]) == ({"format": "text", "value": "!"}, {})


def test_large_groups_are_submitted_in_parts_and_paged(http, stub):
    over_rest = submit(http, {"group": [task(f"t{n % 7}", queue="idle") for n in range(1_100)]})
    members = [spec(f"t{n % 7}", queue="idle") for n in range(1_100)]
    over_grpc = stub.SubmitWorkflow(pb.SubmitWorkflowRequest(workflow={"group": {"members": members}}))

    root, *page = http.get(f"/workflows/{over_grpc.task_id}?offset=1098&members=5").json()["nodes"]
    assert (root["total"], [each["task_type"] for each in page]) == (1_100, ["t6", "t0"])
    (root,) = stub.GetWorkflow(pb.GetWorkflowRequest(task_id=over_rest, members=0)).nodes
    assert (root.role, root.members, root.done) == ("group", 1_100, 0)
    refused = http.post("/workflows", json={"group": [task("t")] * 500 + [{}]})
    assert refused.json()["error"] == "group[500]: set exactly one of task, chain and group"


def nested(depth):
    return {"chain": [nested(depth - 1)]} if depth else task("t")


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ({}, "body: set exactly one of"),
        ({"chain": []}, "at least one member"),
        (nested(33), "more than 32 deep"),
        ({"chain": [{"task": {"task_type": "t", "priority": 300}}]}, "chain[0].task.priority: should be"),
        ({"group": [{"task": {"task_type": "t", "unique_ttl": 1}}]}, "group[0].task.unique_ttl: requires"),
        ({"group": [], "input": "none"}, "input: applies only to a task"),
        ({"group": [], "on_error": {"group": []}}, "on_error.task: an error handler must be"),
        (task("t", on_error=task("t")), "on_error: applies only to a chain or group"),
        (
            {"chain": [task("t"), {"task": {"task_type": "u", "payload": "/w=="}}]},
            "payload of u: is not JSON",
        ),
    ],
)
def test_invalid_rest_workflow_is_rejected_with_its_cause(http, body, error):
    response = http.post("/workflows", json=body)
    assert response.status_code == 400
    assert error in response.json()["error"]


@pytest.mark.parametrize(
    ("workflow", "error"),
    [
        ({}, "workflow: set one of"),
        ({"chain": {"members": [spec("")]}}, "workflow.chain.members[0].task.task_type"),
        ({"group": {"task_id": "7"}}, "workflow.group.task_id"),
        ({"group": {"on_error": {"group": {}}}}, "on_error: an error handler must be"),
        ({"group": {}, "raw_result": True}, "apply only to a task"),
        (spec("t", input=9), "9 is not an InputMode"),
    ],
)
def test_invalid_grpc_workflow_is_rejected_with_its_cause(stub, workflow, error):
    with pytest.raises(grpc.RpcError) as refused:
        stub.SubmitWorkflow(pb.SubmitWorkflowRequest(workflow=workflow))
    assert refused.value.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert error in refused.value.details()


async def test_unknown_outcome_names_the_id_with_which_a_resend_is_identical():
    async def time_out(part):
        raise OutcomeUnknown("timed out")

    body = {"chain": [task("t"), {"group": [task("u")]}], "on_error": task("v")}
    planned = read_workflow(json.dumps(body).encode(), ids.new_id(), {})
    with pytest.raises(OutcomeUnknown) as unknown:
        await send_parts(planned, time_out)
    (body["task_id"],) = unknown.value.task_ids

    assert read_workflow(json.dumps(body).encode(), ids.new_id(), {}) == planned


def test_grpc_workflow_passes_results(http, stub):
    group = {"members": [spec("add", b"[1]"), spec("add", msgpack.packb([[], {"y": 2}]))]}
    chain = {"task_id": str(uuid.uuid4()), "members": [spec("add", b"[5]"), {"group": group}, spec("total")]}
    for _ in range(2):
        reply = stub.SubmitWorkflow(pb.SubmitWorkflowRequest(workflow={"chain": chain}))
        assert (reply.task_id, result(http, reply.task_id)) == (chain["task_id"], 13)


def test_rest_lists_steps_and_sends_a_signal_once(http):
    task_id = awaiting_approval(http)
    steps = conforming(STEP_PAGE, http.get(f"/tasks/{task_id}/steps").json())["steps"]
    assert [(step["kind"], step["status"]) for step in steps] == [
        ("step", "done"),
        ("call", "done"),
        ("signal", "waiting"),
    ]
    assert steps[0]["value_decoded"]["value"] == {"id": "ch_1"}
    child = http.get(f"/workflows/{steps[1]['child_id']}").json()["nodes"][0]
    assert child["parent_id"] == task_id

    signals, other = f"/tasks/{task_id}/signals", {"name": "other", "signal_id": str(uuid.uuid4())}
    assert http.post(signals, json=other).is_success and http.post(signals, json=other).is_success
    assert [step["awaited"] for step in http.get(f"/tasks/{task_id}/steps?offset=3").json()["steps"]] == [
        False
    ]
    assert http.post(signals, json={"name": "s", "value": 1, "value_base64": ""}).status_code == 400
    http.post(signals, json={"name": "approved", "value": {"by": ["ops", 1.5, None]}})
    assert result(http, task_id) == "{'by': ['ops', 1.5, None]}"
    assert http.post(signals, json={"name": "approved"}).status_code == 409


def test_grpc_lists_steps_and_sends_a_signal(http, stub):
    task_id = awaiting_approval(http)
    _, called, waiting = stub.ListSteps(pb.ListStepsRequest(task_id=task_id)).steps
    assert (called.value_json, waiting.status, waiting.HasField("due_at")) == ("3", "waiting", True)
    for text in ("{", "1" + " " * 70_000):
        with pytest.raises(grpc.RpcError, match="value_json: is"):
            stub.SendSignal(pb.SendSignalRequest(task_id=task_id, name="approved", value_json=text))

    stub.SendSignal(pb.SendSignalRequest(task_id=task_id, name="approved", value_json="[true]"))
    assert result(http, task_id) == "[True]"


def test_page_of_steps_ends_when_it_has_enough_to_decode():
    steps = tuple(Step(0, "s", n, 1, msgpack.packb("x" * 40_000)) for n in range(3))
    page = STEP_PAGE.encode(decodable_steps(StepPage(steps, 8), 5))
    assert (len(page["steps"]), page["next_offset"]) == (2, 7)


@pytest.mark.parametrize(
    ("words", "received"), [(['{"a": 1}'], "{'a': 1}"), (["yes"], "'yes'"), ([], "None")]
)
def test_admin_shows_steps_and_sends_a_signal(http, admin, words, received):
    task_id = awaiting_approval(http)
    printed = admin.run("status", task_id).out
    assert "└─ label: chain" in printed and '{"id": "ch_1"}' in printed and "times out in" in printed
    assert "VALUE: is not JSON" in admin.run("signal", task_id, "approved", "{a: 1}").errors

    admin.document("signal", task_id, "approved", *words)
    assert result(http, task_id) == received


@pytest.mark.parametrize("position", [1, 15, 25])
def test_admin_collapses_a_group_but_shows_its_failed_member(http, admin, position):
    members = [task("fail_once", [position]) if n == position else task("add", [n]) for n in range(30)]
    task_id = submit(http, {"chain": [{"group": members}, task("total")]})
    assert finished(http, task_id)["status"] == "dead_letter"

    printed = admin.run("status", task_id).out
    assert "│  ├─ fail_once" in printed and "│  └─ 26 more" in printed
    root, group = admin.document("status", task_id)["workflow"]["nodes"][:2]
    assert group["task_id"] in admin.run("status", root["failed_task_id"]).out.partition("part of")[2]

    http.post(f"/tasks/{task_id}/retry")
    assert result(http, task_id) == sum(range(30)) - position


def test_admin_adds_nothing_for_an_ordinary_task(http, admin):
    task_id = http.post("/tasks", json={"task_type": "t", "queue": "idle"}).json()["task_id"]
    assert not {"workflow", "steps"} & admin.document("status", task_id).keys()


def test_a_large_result_is_read_in_pages_over_rest_and_grpc(http, stub, addresses, monkeypatch):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 100)
    monkeypatch.setattr(results, "PAGE_BYTES_MAX", 100)
    texts = [letter * 60 for letter in "abc"]
    task_id = submit(http, {"group": [task("add", [text, ""]) for text in texts]})

    found = finished(http, task_id)
    assert (found["status"], found["result"], found["result_bytes"]) == ("completed", None, 187)
    assert found["result_decoded"]["value"] == {"paged": True, "bytes": 187}
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        shown = TaskQueueStub(channel).GetTaskStatus(taskqueue_pb2.GetTaskStatusRequest(task_id=task_id))
    assert shown.result_error == found["result_error"] and not shown.HasField("result")
    data, cursor = b"", ""
    for _ in texts:
        page = http.get(f"/tasks/{task_id}/result", params={"cursor": cursor}).json()
        same = stub.ReadResults(pb.ReadResultsRequest(task_id=task_id, cursor=cursor))
        assert (same.data, same.next_cursor or None) == (b64decode(page["data_base64"]), page["next_cursor"])
        data, cursor = data + same.data, same.next_cursor
    assert (msgpack.unpackb(data), cursor) == (texts, "")


def test_failed_members_are_listed_first_or_alone(http, stub):
    task_id = submit(http, {"group": [task("add", [1]), task("fail_once", ["listed"]), task("add", [2])]})
    finished(http, task_id)

    def listed(failed):
        nodes = http.get(f"/workflows/{task_id}", params={"failed": failed}).json()["nodes"]
        return [node["failed"] for node in nodes]

    assert list(map(listed, ("in_order", "first", "only"))) == [[1, 0, 1, 0], [1, 1, 0, 0], [1, 1]]
    nodes = stub.GetWorkflow(pb.GetWorkflowRequest(task_id=task_id, failed_only=True)).nodes
    assert [(node.failed, node.failed_members) for node in nodes] == [(1, 1), (1, 0)]
