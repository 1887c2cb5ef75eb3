"""Each role's key does its whole job in its namespace, and nothing beyond it."""

import grpc
import httpx
import pytest

from tests.support.admin import Admin
from tests.support.samples import SAMPLES
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.namespaces.jobs import make_app
from tq import Client, PermissionDenied, Task
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub
from tq.protocol.operations import OPERATIONS, Idempotency


def test_a_producer_and_a_worker_run_workflows_and_schedules(cluster):
    app, tasks = make_app(cluster.url(), api_key=cluster.keys["producer", "shop"])
    with cluster.worker("shop", key=cluster.keys["worker", "shop"]) as worker, app.client:
        order = tasks["order"].send(300)  # more than the default rate limit
        order.signal("approved", "ops")
        assert list(order.result(DEADLINE_S)) == [300 * 299, "ops"]
        assert app.client.kv.get("note") == b"seen"
        assert (tasks["double"].s(1) | tasks["double"].s()).send().result(DEADLINE_S) == 4

        wait_until(lambda: [each.name for each in app.schedules.list()] == ["nightly"], every=0.05)
        assert app.schedules.trigger("nightly").result(DEADLINE_S) == "shop"
        app.schedules.set("report", tasks["double"].s(1), every="1d")
        app.schedules.pause("report")
        assert app.schedules.delete("report")
        with pytest.raises(PermissionDenied):
            app.client.purge("pending")
    assert "PERMISSION_DENIED" not in worker.log_path.read_text()


def test_a_viewer_runs_the_queries_of_tq_admin(cluster):
    key = cluster.keys["viewer", "shop"]
    for command in ("stats", "list", "workers", "dead-letters", "timings", "cluster-status", "health"):
        cluster.admin(command, key=key)
    for group in ("schedules", "limits", "kv", "namespaces"):
        cluster.admin(group, "list", key=key)


def test_a_viewer_has_all_that_the_dashboard_reads(cluster):
    key = cluster.keys["viewer", "default"]
    base = f"http://{cluster.brokers.api_address(cluster.brokers.wait_for_leader(), 'rest')}"
    with httpx.Client(base_url=base, headers={"Authorization": f"Bearer {key}"}, trust_env=False) as http:
        assert http.get("/").is_success and http.get("/metrics").is_success
        for request_type, sample in SAMPLES.items():
            if sample.rest and sample.rest.method != "WEBSOCKET":
                method, path, body, prefix = sample.rest
                status = http.request(method, prefix + path, json=body).status_code
                is_read = OPERATIONS[request_type].idempotency is Idempotency.READ
                # A profile gets 409, because no worker is connected.
                assert (status in (200, 404, 409)) if is_read else (status == 403), request_type


def test_an_operator_runs_a_namespace_but_not_the_cluster(cluster):
    key = cluster.keys["operator", "2"]
    cluster.admin("submit", "--type", "t", "--queue", "junk", key=key)
    cluster.admin("pause", "junk", key=key)
    cluster.admin("limits", "set", "--queue", "junk", "--concurrency", "1", key=key)
    purge = ("purge", "--status", "pending", "--queue", "junk", "--older-than", "0")
    admin = Admin(cluster.url())
    assert "In the namespace '2': " in admin.run(*purge, TQ_API_KEY=key).errors
    assert cluster.admin(*purge, "--yes", key=key)["purged"] == 1

    for command in (("transfer-leadership",), ("namespaces", "delete", "shop", "--yes")):
        assert "PERMISSION_DENIED" in admin.run(*command, TQ_API_KEY=key).errors
    (line,) = [each for each in cluster.audited("DeleteNamespace") if each["key"] == "operator-2"]
    assert (line["namespace"], line["target"], line["outcome"]) == (
        "2",
        {"name": "shop"},
        "PERMISSION_DENIED",
    )


def test_a_request_through_a_follower_is_audited_once_with_its_key(cluster):
    follower = cluster.brokers.followers()[0]
    bearer = f"Bearer {cluster.root_key}"
    with Client(cluster.url(), api_key=cluster.root_key) as client:
        task_ids = client.submit_tasks([Task("t", b"private", delay="1d") for _ in range(3)])
    with Client(cluster.brokers.address(follower), api_key=cluster.root_key) as client:
        client.cancel_task(task_ids[0])
    url = f"http://{cluster.brokers.api_address(follower, 'rest')}/api/v1/tasks/{task_ids[1]}"
    assert httpx.delete(
        url, headers={"Authorization": bearer}, trust_env=False, timeout=DEADLINE_S
    ).is_success
    with grpc.insecure_channel(cluster.brokers.api_address(follower, "grpc")) as channel:
        request = pb.CancelTaskRequest(task_id=task_ids[2])
        TaskQueueStub(channel).CancelTask(request, metadata=[("authorization", bearer)], timeout=DEADLINE_S)

    lines = [each for each in cluster.audited("Cancel") if each["target"]["task_id"] in task_ids]
    assert sorted((each["target"]["task_id"], each["key"], each["outcome"]) for each in lines) == [
        (task_id, "operator-all", "ok") for task_id in sorted(task_ids)
    ]
