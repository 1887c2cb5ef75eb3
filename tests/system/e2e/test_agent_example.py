"""The example of the page on durable agents, as its reader runs it."""

import json
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from fastapi.testclient import TestClient

from examples.agent import chat, fakes
from lab.processes import TCP_ONLY, broker_address, start_worker
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client

PAGE = (ROOT / "docs/how-to/agents.md").read_text()
EXAMPLE_SECONDS_MAX = 280


def test_the_example_prints_what_the_page_shows():
    command = [sys.executable, "-m", "examples.agent"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=EXAMPLE_SECONDS_MAX)

    assert done.returncode == 0, done.stdout + done.stderr
    assert f"```text\n{done.stdout}```" in PAGE


def test_the_page_shows_the_code_of_the_examples():
    blocks = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)

    assert any(block in (ROOT / "examples" / "agent" / "tasks.py").read_text() for block in blocks)
    assert sum(block in (ROOT / "examples" / "agent" / "chat.py").read_text() for block in blocks) == 2


@pytest.fixture
def browser(tmp_path, monkeypatch):
    monkeypatch.setenv("AGENT_DIRECTORY", str(tmp_path))
    with TestClient(chat.api) as client:
        yield client


def say(browser, text, key):
    """Return the reply's text, as a browser shows it at the end."""
    response = browser.post("/conversations/ann", json={"text": text}, headers={"Idempotency-Key": key})
    assert response.text.endswith("event: end\ndata: null\n\n"), response.text
    events = response.text.rpartition("event: begin\n")[2]
    return "".join(json.loads(data) or "" for data in re.findall(r"(?m)^data: (.*)", events))


def test_a_chat_survives_a_kill_during_a_turn_and_repeats_no_finished_request(tmp_path, monkeypatch, browser):
    with ThreadPoolExecutor(1) as pool, start_broker(tmp_path, *TCP_ONLY, grace_s=SHORT_GRACE_S) as broker:
        address = broker_address(broker)
        monkeypatch.setenv("TQ_BROKER_ADDR", address)

        def start(name):
            return start_worker(tmp_path, address, "examples.agent.chat:app", name=name, python_path=ROOT)

        with start("worker-1") as worker:
            assert say(browser, "Hello", "first") == "Turn 1: How can I help?"
            with Client(address) as client:
                (task,) = client.list_tasks().tasks
                wait_until(lambda: client.get_task(task.task_id).status == "scheduled")
            second = pool.submit(say, browser, "Where is my order?", "second")
            wait_until(lambda: "lookup" in fakes.read("calls"))
            worker.kill()
        with start("worker-2"):
            assert second.result(DEADLINE_S) == "Turn 2: Order 7 arrived broken."
            assert say(browser, "Where is my order?", "second") == second.result()

    calls = fakes.read("calls")
    assert calls == ["turn 1 request 1", "turn 2 request 1", "lookup", "lookup", "turn 2 request 2"]


def test_a_chat_keeps_its_history_when_it_continues_as_new_and_when_it_ends(tq_app, browser, monkeypatch):
    monkeypatch.setattr(chat, "TURNS_MAX", 2)
    replies = [say(browser, "Hello", key) for key in "abc"]
    (first,) = tq_app.tasks(chat.chat)
    tq_app.finish(chat.app.handle(first.task_id))
    replies.append(say(browser, "Hello", "d"))
    browser.portal.call(tq_app.aclose)

    assert replies == [f"Turn {turn}: How can I help?" for turn in (1, 2, 3, 4)]
    assert fakes.read("calls") == [f"turn {turn} request 1" for turn in (1, 2, 3, 4)]
    assert len(tq_app.tasks(chat.chat)) == 2
