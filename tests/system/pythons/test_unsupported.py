"""On a Python for which the broker's libraries have no wheels, installing it says so, and the SDK works."""

import shutil

import pytest

from lab.builds import run
from lab.processes import TCP_ONLY, Process, ProcessFailed, broker_address
from tests.support.brokers import start_broker
from tests.support.environments import PYTHONS, Environment, empty_environment, find_python
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq import Client

pytestmark = [
    pytest.mark.long("pythons"),
    pytest.mark.timeout(900),  # they may have to download an interpreter
]

FREE_THREADED = "3.14t"
ADVICE = (
    f"The tq broker needs Python {PYTHONS[0]} to {PYTHONS[-1]} and no free-threaded build. "
    f"Get one with uv venv --seed --python {PYTHONS[-1]} and install again. "
    f"Applications and workers can use any Python from {PYTHONS[0]} with pip install ./packaging/sdk"
)
PINNED = ("--constraint", ROOT / "constraints.txt")
"""A later rocksdict may have wheels for these versions."""


@pytest.fixture(scope="module", params=["3.15", FREE_THREADED])
def python(request):
    return request.param


@pytest.fixture(scope="module")
def environment(python, tmp_path_factory):
    """One with pip, as the README makes it."""
    directory = tmp_path_factory.mktemp("environment")
    run(find_python(python), "-m", "venv", directory)
    return Environment(directory)


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """A copy of the sources, since pip builds in place."""
    directory = tmp_path_factory.mktemp("checkout")
    for name in ("tq", "packaging/sdk"):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__", "build"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, directory)
    return directory


def pip(environment, *arguments):
    return run(environment.python, "-m", "pip", "--disable-pip-version-check", *arguments)


def test_pip_ends_by_saying_which_versions_the_broker_needs(environment, checkout):
    with pytest.raises(ProcessFailed) as failure:
        pip(environment, "install", *PINNED, checkout)

    assert ADVICE in str(failure.value)


def test_uv_says_it_too(environment, checkout):
    with pytest.raises(ProcessFailed) as failure:
        environment.install(*PINNED, checkout)

    assert ADVICE in " ".join(str(failure.value).split())


def test_a_wheel_built_there_installs_the_broker_on_a_supported_python(environment, checkout, tmp_path):
    pip(environment, "wheel", "--no-deps", "--wheel-dir", tmp_path, checkout)
    supported = empty_environment(tmp_path / "supported")

    supported.install(*PINNED, *tmp_path.glob("tq-*.whl"))

    assert "rocksdict" in supported.versions()
    assert run(supported.program("tq-broker"), "--version").startswith("tq-broker")


def test_the_sdk_runs_tasks_there_and_warns_only_of_free_threading(python, environment, checkout, tmp_path):
    pip(environment, "install", "--no-compile", checkout / "packaging/sdk")

    with start_broker(tmp_path, *TCP_ONLY) as broker, Client(address := broker_address(broker)) as client:
        command = (environment.program("tq-worker"), "--broker-addr", address, "--log-format", "json")
        with Process(command, log_path=tmp_path / "worker.log", directory=tmp_path) as worker:
            result = client.wait_for_result(client.submit_task("echo", b"hello"), timeout=DEADLINE_S)

    warnings = [line["message"] for line in worker.events() if line["event"] == "unsupported_python"]
    assert result == b"hello"
    assert len(warnings) == (python == FREE_THREADED)
    assert all("free-threaded build of Python is not supported" in text for text in warnings)
