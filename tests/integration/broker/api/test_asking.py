"""Asking a task over REST, gRPC and tq-admin, with a real broker and worker."""

import grpc
import pytest

from tests.integration.broker.api.rest_workflows import submit, task
from tests.support.json_schemas import conforming
from tq import Client
from tq.json_views.workflows import ANSWER, STEP_PAGE
from tq.proto import workflows_pb2 as pb
from tq.proto.workflows_pb2_grpc import WorkflowsStub


@pytest.fixture(scope="module")
def stub(addresses):
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        yield WorkflowsStub(channel)


@pytest.fixture
def cart(http):
    return submit(http, task("cart"))


def test_rest_gets_each_kind_of_answer(http, cart):
    def ask(**body):
        response = http.post(f"/tasks/{cart}/ask", json={"name": "add", "timeout": 60, **body})
        return response.status_code, response.json()

    status, reply = ask(value="tea", key="k")
    assert (status, conforming(ANSWER, reply)["value_decoded"]["value"]) == (200, {"items": ["tea"]})
    assert ask(value="coffee", key="k") == (200, reply)
    errors = [
        ask(value="gold"),
        ask(value=[1]),
        ask(name="unread", timeout=0),
        ask(name="leave"),
        ask(value="tea"),
    ]
    assert [(status, body["code"]) for status, body in errors] == [
        (422, "MESSAGE_REJECTED"),
        (422, "MESSAGE_REJECTED"),
        (504, "OUTCOME_UNKNOWN"),
        (410, "NO_REPLY"),
        (409, "INVALID_STATUS"),
    ]
    assert errors[0][1]["error"] == "<b>sold out</b>" and "ask again with the key" in errors[2][1]["error"]
    assert {ask(**each)[0] for each in ({"key": ""}, {"timeout": 61}, {"value": 1, "value_base64": ""})} == {
        400
    }
    steps = conforming(STEP_PAGE, http.get(f"/tasks/{cart}/steps").json())["steps"]
    statuses = sorted(step["answer"]["status"] for step in steps if step["answer"])
    assert statuses == ["no_reply", "no_reply", "rejected", "rejected", "replied"]


def test_every_api_means_the_same_message_by_a_key(http, stub, admin, addresses, cart):
    reply = stub.Ask(
        pb.AskRequest(task_id=cart, name="add", value_json='"tea"', key="größe", timeout_seconds=80)
    )

    assert (reply.status, reply.value_json) == ("replied", '{"items": ["tea"]}')
    assert '{"items": ["tea"]}' in admin.run("ask", cart, "add", "coffee", "--key", "größe").out
    with Client(addresses["tcp"]) as client:
        assert client.answers.ask(cart, "add", key="größe").value == reply.value
    assert stub.ListSteps(pb.ListStepsRequest(task_id=cart)).steps[0].answer == reply
    assert 'replied {"items": ["tea"]}' in admin.run("status", cart).out


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"name": "add", "value_json": '"gold"'}, grpc.StatusCode.FAILED_PRECONDITION),
        ({"name": "leave"}, grpc.StatusCode.ABORTED),
        ({"name": "unread", "timeout_seconds": 0}, grpc.StatusCode.DEADLINE_EXCEEDED),
        ({"name": "add", "timeout_seconds": 301}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"name": "add", "key": "k" * 201}, grpc.StatusCode.INVALID_ARGUMENT),
    ],
)
def test_grpc_errors(stub, cart, fields, code):
    with pytest.raises(grpc.RpcError) as failure:
        stub.Ask(pb.AskRequest(task_id=cart, **fields))
    assert failure.value.code() == code


@pytest.mark.parametrize(
    ("words", "exit_code", "text"),
    [
        (["add", "gold"], 1, "has rejected the message: <b>sold out</b>"),
        (["unread", "--wait", "0"], 4, "ask again with --key"),
        (["leave"], 4, "ended as completed without answering"),
        (["add", "--key", ""], 2, "key: must be"),
    ],
)
def test_admin_exit_codes(admin, cart, words, exit_code, text):
    done = admin.run("ask", cart, *words)
    assert (done.exit_code, text in " ".join(done.errors.split())) == (exit_code, True), done.errors
