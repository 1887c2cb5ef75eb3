"""Flow control through a real broker and worker, REST, gRPC and tq-admin."""

import urllib.error

import grpc
import pytest

from tests.support.admin import Admin
from tests.system.broker.api.dashboard.site import serving, working
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("flow")) as site:
        yield site


def test_rest_submits_and_tq_admin_overrides(site):
    admin = Admin(site.address)
    task = {"task_type": "r", "concurrency": {"limit": 2, "key": "a"}, "debounce": {"period_seconds": 60}}

    assert site.call("POST", "/tasks", task)["task_id"] == site.call("POST", "/tasks", task)["task_id"]
    admin.document("limits", "set", "--name", "r", "--concurrency", "7")
    assert [key["concurrency"] for key in admin.document("limits", "list")["keys"] if key["name"] == "r"] == [
        7
    ]
    assert "7 at once" in admin.run("limits", "list").out
    admin.document("limits", "clear", "--name", "r")
    assert site.call("GET", "/limits")["overrides"] == []
    with pytest.raises(urllib.error.HTTPError) as caught:
        site.call("POST", "/tasks", {"task_type": "r", "rate": {"limit": "fast"}})
    with caught.value as response:
        assert b"10/s" in response.read()


def test_grpc_submits_and_overrides(site):
    with grpc.insecure_channel(site.broker.wait_for_event("ready")["addresses"]["grpc"]) as channel:
        stub = TaskQueueStub(channel)
        task = pb.TaskSpec(task_type="g", rate=pb.RateLimit(limit="1/h", key="a"))
        stub.SubmitTask(pb.SubmitTaskRequest(task=task))
        stub.SetLimit(pb.LimitOverride(scope="limit", name="g", rate="5/10s"))
        listed = stub.ListLimits(pb.ListLimitsRequest())
        stub.SetLimit(pb.LimitOverride(scope="limit", name="g"))

        assert [(key.key, key.rate, key.waiting) for key in listed.keys if key.name == "g"] == [
            ("a", "5/10s", 1)
        ]
        with pytest.raises(grpc.RpcError, match="one of queue, type, limit"):
            stub.SetLimit(pb.LimitOverride(scope="tenant", name="g"))


def test_worker_follows_its_queue_weights(site):
    low = [site.client.submit_task("echo", b"", 255, queue="low") for _ in range(30)]
    high = [site.client.submit_task("echo", b"", 0, queue="high") for _ in range(10)]

    with working(site, "weighted", "--queue-weights", "high=5,low=1", "--prefetch", "0"):
        site.wait_for_status("completed", *low, *high)

    assert site.client.get_task(high[-1]).view.token < site.client.get_task(low[-1]).view.token
