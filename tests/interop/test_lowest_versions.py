"""tq on the lowest versions of its dependencies that pyproject.toml allows."""

import json
import sys
import tomllib

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from packaging.requirements import Requirement
from packaging.version import Version
from websockets.sync.client import connect

from lab.builds import run
from lab.processes import program, start_broker
from tests.support.paths import ROOT
from tests.support.waiting import TIMEOUT_S

EXTRAS = ("celery", "django", "otel", "rustq", "stackduck", "testing")


@pytest.fixture(scope="module")
def lowest(tmp_path_factory):
    """The `bin` directory of a new environment that has tq and its optional integrations."""
    environment = tmp_path_factory.mktemp("lowest")
    run(program("uv"), "venv", "--python", sys.executable, environment)
    install = (program("uv"), "pip", "install", "--python", environment, "--resolution", "lowest-direct")
    run(*install, "--editable", f"{ROOT}[{','.join(EXTRAS)}]")
    return environment / "bin"


def test_every_lower_bound_is_the_version_that_gets_installed(lowest):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = project["dependencies"] + [
        line for name in EXTRAS for line in project["optional-dependencies"][name]
    ]
    declared = {
        requirement.name: Version(bound.version)
        for requirement in map(Requirement, lines)
        for bound in requirement.specifier
        if bound.operator in (">=", "==")
    }
    listed = json.loads(run(program("uv"), "pip", "list", "--python", lowest / "python", "--format", "json"))

    assert {each["name"]: Version(each["version"]) for each in listed if each["name"] in declared} == declared


def test_demo_runs(lowest):
    assert run(lowest / "python", "-m", "examples.demo", directory=ROOT).endswith(" 0 lost, 0 wrong\n")


def test_every_interface_of_the_broker_answers(lowest, tmp_path):
    with start_broker(tmp_path, command=(str(lowest / "tq-broker"),)) as broker:
        addresses = broker.wait_for_event("ready")["addresses"]
        with (
            httpx.Client(base_url=f"http://{addresses['rest']}", timeout=TIMEOUT_S) as http,
            connect(f"ws://{addresses['rest']}/api/v1/events") as events,
            grpc.insecure_channel(addresses["grpc"]) as channel,
        ):
            task_id = http.post("/api/v1/tasks", json={"task_type": "t"}).json()["task_id"]
            assert http.get("/api/v1/tasks?limit=0").json()["code"] == "BAD_REQUEST"
            for path in (
                f"/api/v1/tasks/{task_id}?with_payload=true",
                "/openapi.json",
                "/docs/swagger-ui.css",
            ):
                assert http.get(path).status_code == 200, path
            assert "tq_requests" in http.get("/metrics").text
            assert json.loads(events.recv(TIMEOUT_S))
            upgrade = {"upgrade": "websocket", "connection": "upgrade"}
            assert http.post("/api/v1/events", headers=upgrade).is_client_error
            health = health_pb2_grpc.HealthStub(channel).Check(
                health_pb2.HealthCheckRequest(), timeout=TIMEOUT_S
            )
            assert health.status == health.SERVING
        assert task_id in run(
            lowest / "tq-admin", "--broker-addr", addresses["tcp"], "list", "--format", "json"
        )
        assert "submit" in run(lowest / "tq-admin", "--help")
        assert broker.stop() == 0

    assert [line for line in broker.events() if line["level"] in ("error", "critical")] == []


def test_optional_integrations_import(lowest):
    modules = (
        "tq.broker.stackduck.backend",
        "tq.integrations.celery.transport",
        "tq.integrations.django",
        "tq.integrations.rustq.rabbitmq.engine",
        "tq.integrations.rustq.redis_storage",
        "tq.testing",
    )

    assert run(lowest / "python", "-c", f"import {', '.join(modules)}; print('imported')") == "imported\n"
