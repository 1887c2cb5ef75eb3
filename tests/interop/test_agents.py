"""Durable agents on the lowest and newest pydantic-ai, and the examples for other frameworks."""

import tomllib
from contextlib import closing

import pytest
from packaging.version import Version

import tq
from lab.builds import run
from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.environments import empty_environment, sdk_environment, with_extras
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.agents.support import saved_names

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
LOWEST = PROJECT["optional-dependencies"]["pydantic-ai"][0].partition(">=")[2]
TEST_TOOLS = ("pytest>=9.2", "pytest-timeout", "pytest-xdist", "hypothesis", "coverage", "opentelemetry-sdk")
NO_TELEMETRY = {
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "LANGSMITH_TRACING": "false",
    "FASTMCP_CHECK_FOR_UPDATES": "off",
}


@pytest.mark.parametrize("pin", [f"=={LOWEST}", ""], ids=["lowest", "newest"])
def test_the_suite_passes_with_every_conformance_case_and_an_mcp_server(tmp_path, pin):
    environment = empty_environment(tmp_path / "env")
    # The suite starts the workers of earlier releases, which log with structlog.
    packages = (f"pydantic-ai-slim[mcp]{pin}", "fastmcp-slim[server]", "structlog", *TEST_TOOLS)
    environment.install("--editable", with_extras(ROOT, ["pydantic-ai"]), *packages)
    assert (Version(environment.versions()["pydantic-ai-slim"]) == Version(LOWEST)) == bool(pin)

    options = ("-p", "no:cacheprovider", "--tb=short", "-W", "ignore::DeprecationWarning")
    paths = ("tests/system/integrations/agents", "tests/interop/agents/mcp_replay.py")
    env = {**NO_TELEMETRY, "PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS": "1"}
    output = run(environment.python, "-m", "pytest", *options, *paths, directory=ROOT, env=env)

    assert " passed" in output and " skipped" not in output


@pytest.fixture(scope="module")
def frameworks(tmp_path_factory):
    packages = ("openai-agents", "langgraph", "langgraph-checkpoint-sqlite")
    return sdk_environment(tmp_path_factory.mktemp("frameworks") / "env", *packages)


def test_the_examples_for_other_frameworks_are_right_or_refuse(tmp_path):
    environment = empty_environment(tmp_path / "env")
    environment.install("--editable", str(ROOT), "openai-agents", "langgraph", *TEST_TOOLS)

    options = ("-p", "no:cacheprovider", "--tb=short", "-W", "ignore::DeprecationWarning")
    path = "tests/interop/agents/framework_examples.py"
    output = run(environment.python, "-m", "pytest", *options, path, directory=ROOT, env=NO_TELEMETRY)

    assert " passed" in output and " skipped" not in output


@pytest.mark.parametrize(("name", "steps", "requests"), [("openai", 4, 2), ("langgraph", 2, 0)])
def test_another_framework_resumes_after_its_worker_is_killed(frameworks, tmp_path, name, steps, requests):
    calls = tmp_path / "calls"
    calls.touch()

    def start():
        module = "tests.interop.agents.framework_tasks:app"
        command = (frameworks.program("tq-worker"), module, "--broker-addr", address)
        env = {**NO_TELEMETRY, "PYTHONPATH": str(ROOT)}
        return Process(command, log_path=tmp_path / "worker.log", directory=tmp_path, env=env)

    def is_in_slow():
        """The OpenAI example also saves, for each tool call, whether it needs approval."""
        return "slow" in calls.read_text() and len(saved_names(app.client, handle.id)) == steps

    with (
        start_broker(tmp_path / "broker", *TCP_ONLY, grace_s=SHORT_GRACE_S) as broker,
        closing(tq.App(address := broker_address(broker))) as app,
    ):
        handle = app.task(lambda: None, name=name).send()
        with start() as worker:
            wait_until(is_in_slow, what=worker.log_tail, every=0.05)
            worker.kill()
        with start():
            assert handle.result(DEADLINE_S) == "quick slow"

    assert sorted(calls.read_text().split()) == [*["model"] * requests, "quick", "slow", "slow"]
