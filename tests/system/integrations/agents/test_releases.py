"""An agent that a release left waiting for an approval finishes on this tree."""

import json
from contextlib import ExitStack, closing

import pytest

import tq
from lab.processes import TCP_ONLY, Process, broker_address, start_worker
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.release import extract_release, releases_since
from tests.support.waiting import DEADLINE_S, wait_until
from tq.integrations.pydantic_ai import resolve


def answer(directory: str) -> str: ...


@pytest.mark.parametrize("version", releases_since("0.4.0"))
def test_no_request_or_tool_call_of_the_release_is_repeated(version, tmp_path):
    release = extract_release(tmp_path / "release", version)
    (release.path / "tests").symlink_to(ROOT / "tests")
    tasks = "tests.system.integrations.agents.tasks:app"
    (tmp_path / "go").touch()
    with ExitStack() as stack:
        address = broker_address(stack.enter_context(start_broker(tmp_path, *TCP_ONLY)))
        app = stack.enter_context(closing(tq.App(address)))
        handle = app.task(answer, name="answer").send(str(tmp_path))
        command = (*release.command("tq.worker.main"), tasks, "--broker-addr", address)
        with Process(command, log_path=tmp_path / "old.log", directory=release.path) as old:
            wait_until(lambda: handle.status() == "blocked", what=old.log_tail)
        _, token, call_id = (tmp_path / "calls").read_text().splitlines()[-1].split()
        resolve(app, token, {"approvals": {call_id: True}})

        with start_worker(tmp_path, address, tasks, python_path=ROOT):
            result = handle.result(DEADLINE_S)

        assert json.loads(result) == {tool: f"{tool} result" for tool in ("quick", "slow", "refund")}
        assert "".join(handle.stream(DEADLINE_S)) == result
    calls = [each.partition(f" {token}")[0] for each in (tmp_path / "calls").read_text().splitlines()]
    assert sorted(calls) == ["ask", "model 1", "model 2", "quick", "refund", "slow"]
