"""Published values over REST, gRPC and tq-admin, with a real broker and worker."""

import grpc
import pytest

from tests.integration.broker.api.rest_workflows import submit, task
from tests.support.json_schemas import conforming
from tq.json_views.published import PUBLISHED_VALUE, PUBLISHED_VALUES
from tq.proto import workflows_pb2 as pb
from tq.proto.workflows_pb2_grpc import WorkflowsStub


@pytest.fixture
def order(http):
    task_id = submit(http, task("reviewed"))
    stage = http.get(f"/tasks/{task_id}/published/stage?wait=60").json()
    assert conforming(PUBLISHED_VALUE, stage)["value_decoded"]["value"] == "review"
    return task_id


def test_rest_lists_reads_and_searches(http, order):
    path = f"/tasks/{order}/published"
    nested, long, stage = conforming(PUBLISHED_VALUES, http.get(path).json())["values"]

    assert (stage["excerpt"], long["excerpt"], long["value_decoded"]) == (
        '"review"',
        f'"{"é" * 196}...',
        None,
    )
    assert http.get(f"{path}/a/b").json()["value_decoded"] == nested["value_decoded"]
    assert conforming(PUBLISHED_VALUE, http.get(f"{path}/verdict?wait=0.01").json())["value_base64"] is None
    assert {http.get(f"{path}/{rest}").status_code for rest in ("n" * 201, "a%00", "stage?wait=61")} == {400}
    assert http.get(f"/tasks/{'0' * 32}/published/stage?wait=60").status_code == 404
    assert order in http.get("/search?published=stage=review").text
    assert order not in http.get("/search?published=stage=paid").text


def test_grpc_lists_and_waits(addresses, order):
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        stub = WorkflowsStub(channel)

        def read(name, seconds):
            return stub.ReadPublished.future(
                pb.ReadPublishedRequest(task_id=order, name=name, wait_seconds=seconds)
            )

        verdict, never = read("verdict", 80), read("never", 80)
        assert (
            stub.ListPublished(pb.ListPublishedRequest(task_id=order)).values[2]
            == read("stage", 0).result().value
        )
        stub.SendSignal(pb.SendSignalRequest(task_id=order, name="verdict", value_json="null"))
        assert verdict.result().value.value_json == "null"
        assert not never.result().HasField("value")
        assert read("", 0).code() == read("stage", 301).code() == grpc.StatusCode.INVALID_ARGUMENT


def test_admin_shows_excerpts_and_searches(admin, order):
    shown = admin.run("status", order).out

    assert '"review"' in shown and "\x1b" not in shown and shown.count("é") == 196
    assert [each["name"] for each in admin.document("status", order)["published"]] == ["a/b", "long", "stage"]
    assert order in str(admin.document("search", "--published", "stage=review"))
    assert not admin.document("search", "--published", "stage=paid")["tasks"]
