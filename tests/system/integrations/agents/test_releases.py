"""An agent that a release left waiting for an approval finishes on this tree."""

import json
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

import tq
from lab.processes import TCP_ONLY, Process, broker_address, start_worker
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.release import extract_release, upgrades_since
from tests.support.waiting import DEADLINE_S, wait_until
from tq.integrations.pydantic_ai import resolve


def answer(directory: str) -> str: ...


@pytest.mark.parametrize("is_changed", [False, True], ids=["same code", "strict and changed"])
@pytest.mark.parametrize("version", upgrades_since("0.4.0"))
def test_no_request_or_tool_call_of_the_release_is_repeated(version, is_changed, tmp_path, monkeypatch):
    release = extract_release(tmp_path / "release", version)
    (release.path / "tests").symlink_to(ROOT / "tests")
    tasks = f"tests.system.integrations.agents.{'upgraded_' * is_changed}tasks:app"
    (tmp_path / "go").touch()
    with ExitStack() as stack:
        address = broker_address(stack.enter_context(start_broker(tmp_path, *TCP_ONLY)))
        app = stack.enter_context(closing(tq.App(address)))
        handle = app.task(answer, name="answer").send(str(tmp_path))
        command = (*release.command("tq.worker.main"), tasks, "--broker-addr", address)
        with Process(command, log_path=tmp_path / "old.log", directory=release.path) as old:
            wait_until(lambda: handle.status() == "blocked", what=old.log_tail)
        _, token, call_id = (tmp_path / "calls").read_text().splitlines()[-1].split()
        if is_changed:
            monkeypatch.setenv("UPGRADED", "1")
            check = (
                sys.executable,
                "-m",
                "tq.worker.main",
                tasks,
                "--broker-addr",
                address,
                "--check-replay",
            )
            done = subprocess.run(check, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S)
            assert done.returncode == 0 and "1 fit" in done.stdout, done.stdout + done.stderr
        resolve(app, token, {"approvals": {call_id: True}})

        with start_worker(tmp_path, address, tasks, python_path=ROOT):
            result = handle.result(DEADLINE_S)

        assert json.loads(result) == {tool: f"{tool} result" for tool in ("quick", "slow", "refund")}
        assert "".join(handle.stream(DEADLINE_S)) == ("" if is_changed else result)
    calls = [each.partition(f" {token}")[0] for each in (tmp_path / "calls").read_text().splitlines()]
    assert sorted(calls) == ["ask", *["mail"] * is_changed, "model 1", "model 2", "quick", "refund", "slow"]
