"""An agent on real workers, which are killed during a tool call and during an approval."""

import json
from contextlib import ExitStack, closing

import tq
from lab.processes import TCP_ONLY, broker_address, start_worker
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.agents.support import saved_names
from tq.integrations.pydantic_ai import resolve

POLL_S = 0.05


def declaration(directory: str) -> str: ...


def test_no_finished_call_repeats_and_the_stream_equals_the_result(tmp_path):
    def calls(name):
        path = tmp_path / name / "calls"
        return path.read_text().splitlines() if path.exists() else []

    def is_between_tools(name):
        return "slow" in calls(name) and any(
            ":quick" in each for each in saved_names(app.client, handles[name].id)
        )

    with ExitStack() as stack:
        address = broker_address(
            stack.enter_context(start_broker(tmp_path, *TCP_ONLY, grace_s=SHORT_GRACE_S))
        )
        app = stack.enter_context(closing(tq.App(address)))

        def start(name):
            arguments = ("tests.system.integrations.agents.tasks:app", "--concurrency=4")
            return stack.enter_context(
                start_worker(tmp_path, address, *arguments, name=name, python_path=ROOT)
            )

        handles = {}
        for name in ("answer", "answer_in_a_thread"):
            (tmp_path / name).mkdir()
            handles[name] = app.task(declaration, name=name).send(str(tmp_path / name))

        worker = start("first")
        wait_until(lambda: all(map(is_between_tools, handles)), what=worker.log_tail, every=POLL_S)
        worker.kill()
        for name in handles:
            (tmp_path / name / "go").touch()

        worker = start("second")
        wait_until(
            lambda: all(each.status() == "blocked" for each in handles.values()),
            what=worker.log_tail,
            every=POLL_S,
        )
        worker.kill()
        for name in handles:
            _, token, call_id = calls(name)[-1].split()
            resolve(app, token, {"approvals": {call_id: True}})

        start("third")
        for name, handle in handles.items():
            result = handle.result(DEADLINE_S)
            assert json.loads(result) == {tool: f"{tool} result" for tool in ("quick", "slow", "refund")}
            assert "".join(handle.stream(DEADLINE_S)) == result
            made = sorted("ask" if each.startswith("ask") else each for each in calls(name))
            assert made == ["ask", "model 1", "model 2", "quick", "refund", "slow", "slow"]
