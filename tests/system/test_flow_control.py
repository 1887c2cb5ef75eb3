"""Flow control through a real broker and worker, REST, gRPC and tq-admin."""

import urllib.error

import grpc
import pytest

from tests.support.admin import Admin
from tests.system.broker.api.dashboard.site import close_keys, serving, working
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("flow"), "--grpc-port", "0") as site:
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
    errors = admin.run("limits", "set", "--name", "rr", "--rate", "5/s").errors
    assert "did you mean 'r'?" in errors
    admin.document("limits", "clear", "--name", "rr")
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


def test_rest_shows_several_limits_as_it_takes_them(site):
    limits = {
        "concurrency_limits": [
            {"limit": 1, "key": "a", "name": "", "ordered": True},
            {"limit": 5, "key": "", "name": "all", "ordered": False},
        ],
        "rates": [
            {"limit": "1/s", "key": "a", "name": "", "burst": 1},
            {"limit": "9/m", "key": "", "name": "tokens", "burst": 5, "cost": 2.5},
        ],
        "breaker": {"failures": 2, "cooldown_seconds": 30, "key": "a", "name": "api"},
    }
    task_id = site.call("POST", "/tasks", {"task_type": "several", **limits})["task_id"]

    assert limits.items() <= site.call("GET", f"/tasks/{task_id}").items()


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"rate": {"limit": "1/s", "cost": -1}}, "rate.cost"),
        ({"rates": [{"limit": "1/s", "name": "x"}] * 2}, "rates: has two limits named 'x'"),
        ({"rates": [{"limit": "1/s"}] * 5}, "rates: "),
        ({"rates": [{"limit": "1/s"}], "rate": {"limit": "1/s"}}, "rates: "),
        ({"concurrency_limits": [{"limit": 1, "ordered": True}] * 2}, "two ordered limits"),
        ({"breaker": {"failures": 0, "cooldown_seconds": 1}}, "breaker.failures"),
    ],
)
def test_rest_and_grpc_name_a_bad_limit(site, fields, text):
    with pytest.raises(urllib.error.HTTPError) as caught:
        site.call("POST", "/tasks", {"task_type": "r", **fields})
    with caught.value as response:
        assert text in response.read().decode()
    with (
        grpc.insecure_channel(site.broker.wait_for_event("ready")["addresses"]["grpc"]) as channel,
        pytest.raises(grpc.RpcError, match=text.partition(":")[0]),
    ):
        TaskQueueStub(channel).SubmitTask(pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="g", **fields)))


def test_tq_admin_lists_and_reopens_closed_keys(site):
    admin = Admin(site.address)
    close_keys(site, "closing")

    listing = admin.run("limits", "list").out
    assert "paused until" in listing
    assert "broken until" in listing
    assert site.call("POST", "/limits/reopen", {"name": "closing", "key": "paused"})["keys"] == 1
    assert "reopened 1 key" in admin.run("limits", "reopen", "--name", "closing").out
    assert "no such key" in admin.run("limits", "reopen", "--name", "closing").out


def test_one_type_is_paused_and_resumed(site):
    admin = Admin(site.address)
    assert admin.document("pause", "--type", "a/b", "--reason", "a bug") == {
        "task_type": "a/b",
        "paused": True,
    }
    task_id = site.client.submit_task("a/b", b"", queue="types")

    def shown():
        (queue,) = [each for each in site.call("GET", "/queues")["queues"] if each["queue"] == "types"]
        return queue["task_types"][0]["paused"], queue["demand"]

    assert "task type 'a/b' is paused: a bug" in admin.run("status", str(task_id)).out
    assert "paused until resumed" in admin.run("limits", "list").out
    assert shown() == (True, 0)
    assert site.call("POST", "/task-types/a/b/resume", {}) == {"task_type": "a/b", "paused": False}
    assert shown() == (False, 1)
    site.call("POST", "/task-types/a%2Fb/pause", {})
    assert shown() == (True, 0)
    admin.document("resume", "--type", "a/b")
    assert shown() == (False, 1)
    assert admin.run("pause").exit_code == admin.run("pause", "types", "--type", "a/b").exit_code == 2


def test_worker_follows_its_queue_weights(site):
    low = [site.client.submit_task("echo", b"", 255, queue="low") for _ in range(30)]
    high = [site.client.submit_task("echo", b"", 0, queue="high") for _ in range(10)]

    with working(site, "weighted", "--queue-weights", "high=5,low=1", "--prefetch", "0"):
        site.wait_for_status("completed", *low, *high)

    assert site.client.get_task(high[-1]).view.token < site.client.get_task(low[-1]).view.token
