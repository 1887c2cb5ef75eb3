"""The SDK's tests pass on the newest Python, for which the broker's libraries have no wheels."""

import re

import pytest

from lab.builds import run
from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import start_broker
from tests.support.environments import sdk_environment
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq import Client
from tq.worker.cli.checks import NEWEST_TESTED_PYTHON

pytestmark = pytest.mark.timeout(900)  # they may have to download an interpreter and every library

NEWEST = ".".join(map(str, NEWEST_TESTED_PYTHON))
LIBRARIES = (
    *("pytest-timeout", "pytest-xdist", "hypothesis", "coverage", "trustme", "freezegun", "structlog"),
    *("attrs", "fastapi", "flask", "gevent", "httpx", "httpx2", "multidict", "numpy", "requests"),
    *("sqlmodel", "opentelemetry-sdk", "sentry-sdk", "asyncpg", "psycopg[binary]", "redis"),
)
QUICK = (
    *("tests/system/pythons/newest_language.py", "tests/unit/app", "tests/unit/worker", "tests/unit/client"),
    *("tests/integration/app/test_lazy_annotations.py", "tests/integration/app/test_steps.py"),
    *("tests/integration/testing/test_tq_app.py", "tests/integration/client/test_methods.py"),
    *("tests/integration/worker/test_results.py", "tests/integration/worker/test_stopped_locks.py"),
)
SLOW = tuple(f"tests/integration/{each}" for each in ("app", "client", "testing", "worker"))
NEEDS_THE_BROKER = re.compile(
    r"^from tests\.(support\.nodes|integration\.broker\.(api|engine))\b", re.MULTILINE
)


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    extras = ("celery", "django", "encryption", "offload", "otel", "sqlalchemy", "testing")
    pinned = ("--constraints", ROOT / "constraints.txt", *LIBRARIES)
    return sdk_environment(tmp_path_factory.mktemp("newest"), *pinned, extras=extras, python=NEWEST)


@pytest.mark.parametrize(
    "paths", [QUICK, pytest.param(SLOW, marks=pytest.mark.long("pythons"))], ids=["quick", "slow"]
)
def test_the_tests_of_the_sdk_pass_with_warnings_as_errors(environment, paths, tmp_path):
    """pyproject.toml makes errors of the warnings in tests, and the option of those at import."""
    modules = (path for each in paths for path in (ROOT / each).rglob("test_*.py"))
    ignored = [f"--ignore={path}" for path in modules if NEEDS_THE_BROKER.search(path.read_text())]
    options = ("-p", "no:cacheprovider", "--tb=short", "--basetemp", tmp_path / "tests", *ignored)

    output = run(environment.python, "-W", "error", "-m", "pytest", *options, *paths, directory=ROOT)

    assert re.search(r"^\d+ passed", output, re.MULTILINE), output


@pytest.mark.parametrize("python", [NEWEST, pytest.param("3.14t", marks=pytest.mark.long("pythons"))])
def test_a_worker_runs_tasks_and_warns_only_of_free_threading(python, tmp_path):
    program = sdk_environment(tmp_path / "environment", python=python).program("tq-worker")

    with start_broker(tmp_path, *TCP_ONLY) as broker, Client(address := broker_address(broker)) as client:
        command = (program, "--broker-addr", address, "--log-format", "json")
        strict = {"PYTHONWARNINGS": "error"}
        with Process(command, log_path=tmp_path / "worker.log", directory=tmp_path, env=strict) as worker:
            result = client.wait_for_result(client.submit_task("echo", b"hello"), timeout=DEADLINE_S)
            assert worker.stop() == 0

    warnings = [line["message"] for line in worker.events() if line["event"] == "unsupported_python"]
    assert result == b"hello"
    assert "Warning" not in worker.log_path.read_text()
    assert ["free-threaded build of Python is not" in text for text in warnings] == [True] * (
        python != NEWEST
    )
