"""tq on the lowest and the newest versions of its dependencies, and on every supported Python."""

import json
import tomllib
from functools import cache

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from packaging.requirements import Requirement
from packaging.version import Version
from websockets.sync.client import connect

from lab.builds import run
from tests.support.brokers import start_broker
from tests.support.environments import EXTRAS, PYTHONS, empty_environment, with_extras
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S

TEST_TOOLS = (
    *("pytest>=9.2", "pytest-timeout", "pytest-xdist", "hypothesis", "coverage", "httpx", "trustme", "attrs"),
    *("numpy", "gevent", "django-tasks", "psycopg[binary,pool]", "opentelemetry-sdk", "aiosqlite"),
)
CELERY = "tests/system/integrations/celery/test_celery_workers.py"
APPLICATION_TESTS = (
    *(f"tests/unit/app/test_{name}.py" for name in ("app", "cron")),
    *(f"tests/unit/app/values/test_{name}.py" for name in ("values", "json_arguments")),
    *(f"tests/integration/app/test_{name}.py" for name in ("functions", "step_timeouts", "step_failures")),
    *(f"tests/integration/worker/test_{name}.py" for name in ("session", "results", "metrics")),
    "tests/unit/app/test_asyncio_internals.py",
    "tests/integration/client/test_methods.py",
    "tests/integration/testing/test_tq_app.py",
    "tests/system/test_sdk.py",
    f"{CELERY}::test_canvas",
)
LIBRARY_TESTS = (
    *(f"tests/integration/broker/api/rest/test_rest_{name}.py" for name in ("events", "edges")),
    *(f"tests/integration/broker/api/grpc/test_{name}.py" for name in ("server", "tasks", "work", "drain")),
    *(f"tests/system/integrations/rustq/test_{name}.py" for name in ("confirms", "cut_links")),
    *(f"tests/system/broker/stackduck/test_{name}.py" for name in ("calls", "closed_redis_connection")),
    "tests/system/integrations/django/test_django_backend.py",
    "tests/integration/outboxes/test_session_states.py",
)
"""These cover the code that depends most on a library's version, and little on Python's."""
DEFERRED_ANNOTATIONS = """
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING

import tq

if TYPE_CHECKING:
    from elsewhere import Note

app = tq.App()

@dataclass
class Order:
    due: date
    note: Note | None = None

@app.task
def weekday(order: Order, note: Note | None = None) -> Note | int:
    return order.due.weekday()

def test_conversion(tq_app):
    order = Order(date(2026, 1, 1))
    assert weekday.definition.decode_arguments(b'[{"due": "2026-01-01"}]') == ([order], {})
    handle = weekday.send(order)
    tq_app.drain()
    tq_app.assert_done(weekday, order)
    assert handle.result(timeout=60) == 3
"""


@pytest.fixture(scope="module")
def lowest(tmp_path_factory):
    environment = empty_environment(tmp_path_factory.mktemp("lowest"), "3.11")
    environment.install("--resolution", "lowest-direct", "--editable", with_extras(ROOT, EXTRAS))
    return environment


@pytest.fixture(scope="module")
def newest(tmp_path_factory):
    """Return a function that gives the environment of a Python version."""

    @cache
    def environment_of(python):
        environment = empty_environment(tmp_path_factory.mktemp("newest"), python)
        environment.install("--editable", with_extras(ROOT, EXTRAS))
        return environment

    return environment_of


def run_tests(environment, *paths):
    """Run tests of this repository, whose tools may replace no version but pytest's."""
    pins = environment.directory / "pins.txt"
    kept = {name: version for name, version in environment.versions().items() if name not in ("tq", "pytest")}
    pins.write_text("".join(f"{name}=={version}\n" for name, version in kept.items()))
    environment.install("--constraints", pins, *TEST_TOOLS)
    options = ("-p", "no:cacheprovider", "--tb=short", "-W", "ignore::DeprecationWarning")
    return run(environment.python, "-m", "pytest", *options, *paths, directory=ROOT)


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
    installed = lowest.versions()

    assert {name: Version(installed[name]) for name in declared} == declared


def test_demo_runs(lowest):
    assert run(lowest.python, "-m", "examples.demo", directory=ROOT).endswith(" 0 lost, 0 wrong\n")


def test_every_interface_of_the_broker_answers(lowest, tmp_path):
    with start_broker(tmp_path, command=(lowest.program("tq-broker"),)) as broker:
        addresses = broker.wait_for_event("ready")["addresses"]
        with (
            httpx.Client(base_url=f"http://{addresses['rest']}", timeout=DEADLINE_S) as http,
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
            assert json.loads(events.recv(DEADLINE_S))
            upgrade = {"upgrade": "websocket", "connection": "upgrade"}
            assert http.post("/api/v1/events", headers=upgrade).is_client_error
            health = health_pb2_grpc.HealthStub(channel).Check(
                health_pb2.HealthCheckRequest(), timeout=DEADLINE_S
            )
            assert health.status == health.SERVING
        assert task_id in run(
            lowest.program("tq-admin"), "--broker-addr", addresses["tcp"], "list", "--format", "json"
        )
        assert "submit" in run(lowest.program("tq-admin"), "--help")
        assert broker.stop() == 0

    assert [line for line in broker.events() if line["level"] in ("error", "critical")] == []


def test_pytest_plugin_loads_in_the_lowest_pytest(lowest, tmp_path):
    (tmp_path / "test_it.py").write_text("def test_it(tq_app): tq_app.advance('1h')")

    assert "1 passed" in run(lowest.python, "-m", "pytest", directory=tmp_path)


def test_suite_passes_on_the_lowest_versions(lowest):
    # Last of those that use `lowest`, because it upgrades pytest.
    assert " passed" in run_tests(lowest, *APPLICATION_TESTS, *LIBRARY_TESTS)


@pytest.mark.parametrize("python", PYTHONS)
def test_suite_passes_on_the_newest_versions(newest, python):
    paths = (*APPLICATION_TESTS, *(LIBRARY_TESTS if python == PYTHONS[-1] else ()))

    assert " passed" in run_tests(newest(python), *paths)


def test_deferred_annotations_may_name_what_only_a_type_checker_imports(newest, tmp_path):
    (tmp_path / "test_orders.py").write_text(DEFERRED_ANNOTATIONS)

    assert "1 passed" in run(newest("3.14").python, "-m", "pytest", directory=tmp_path)
