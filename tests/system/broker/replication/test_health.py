"""What the probes and `tq-admin` report while nodes are missing."""

import json
from contextlib import ExitStack

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from tests.support.admin import Admin
from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client, Task

SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with ExitStack() as stack:
        yield start_cluster(tmp_path_factory.mktemp("health"), stack, grpc=True)


@pytest.fixture
def brokers(running):
    for name, broker in running.processes.items():
        if not broker.is_running:
            running.start(name)
    settled = Admin(running.addresses).document("cluster-status", "--wait")
    assert sorted(each["role"] for each in settled["members"]) == ["follower", "follower", "leader"]
    return running


def probe(brokers, name, path):
    return httpx.get(f"http://{brokers.api_address(name, 'rest')}{path}", timeout=DEADLINE_S).status_code


def test_only_the_leader_passes_the_leader_probe(brokers):
    def is_exact():
        passing = [name for name in brokers.processes if probe(brokers, name, "/leaderz") == 200]
        return passing == [brokers.wait_for_leader()]

    wait_until(is_exact, every=0.1)


@pytest.mark.parametrize("is_hung", [False, True], ids=["killed", "hung"])
def test_a_missing_node_is_named_while_health_stays_200(brokers, is_hung):
    other, missing = brokers.followers()
    if is_hung:
        brokers.pause(missing)
    else:
        brokers.kill(missing)
    problem = f"node {missing} is unreachable; 2 of 3 voters are up and a quorum needs 2"

    def is_named_by(name):
        code, health = brokers.ask(name, "GET", "/health")
        return (code, health["status"], health["problems"]) == (200, "degraded", [problem])

    wait_until(lambda: is_named_by(brokers.wait_for_leader()) and is_named_by(other), every=0.1)
    brokers.kill(missing)
    admin = Admin(brokers.address(other))
    health = admin.run("health")
    assert (health.exit_code, problem in health.out) == (0, True)
    assert admin.run("health", "--strict").exit_code == 1
    assert admin.run("cluster-status").exit_code == 0
    waited = admin.run("cluster-status", "--wait", "--wait-timeout", "1s", "--format", "json")
    assert waited.exit_code == 1 and f"{missing} is unreachable" in waited.errors
    assert json.loads(waited.out)["problems"] == [f"{missing} is unreachable"]


def test_restarted_node_is_ready_only_once_it_has_caught_up(brokers):
    behind, _ = brokers.followers()
    brokers.kill(behind)
    with Client(brokers.address(brokers.wait_for_leader()), timeout=DEADLINE_S) as client:
        for _ in range(20):
            client.submit_tasks([Task("noop")] * 1_000)
    brokers.restart(behind)

    with Client(brokers.address(behind)) as local:
        health = wait_until(lambda: (found := local.health()).is_ready and found)

    assert health.pending_tasks == 20_000
    assert probe(brokers, behind, "/readyz") == 200


def test_grpc_health_follows_the_quorum(brokers):
    last, *others = brokers.processes
    with grpc.insecure_channel(brokers.api_address(last, "grpc")) as channel:
        stub = health_pb2_grpc.HealthStub(channel)

        def check(service):
            return stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=DEADLINE_S).status

        watch = stub.Watch(health_pb2.HealthCheckRequest(), timeout=DEADLINE_S)
        statuses = (each.status for each in watch)
        assert SERVING in statuses
        for name in others:
            brokers.kill(name)
        assert NOT_SERVING in statuses
        assert probe(brokers, last, "/readyz") == 503
        assert [check(name) for name in ("", "taskqueue.v1.TaskQueue", "liveness")] == [
            NOT_SERVING,
            NOT_SERVING,
            SERVING,
        ]
        brokers.start(others[0])
        assert SERVING in statuses
        watch.cancel()
