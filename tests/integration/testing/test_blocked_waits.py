"""A wait that blocks a test says why on the terminal, and goes on."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq import App

TESTS = """
from concurrent.futures import ThreadPoolExecutor
import tq
from tests.support.waiting import wait_until

@tq.App().task
def fails_once(key):
    if tq.current().attempt == 1:
        raise KeyError(key)

def finish_after(text, caplog, tq_app, handle):
    wait_until(lambda: text in caplog.text)
    tq_app.finish(handle)

def test_own_thread(tq_app, caplog):
    handle = fails_once.send("own")
    with ThreadPoolExecutor() as pool:
        pool.submit(finish_after, "the test waits", caplog, tq_app, handle)
        handle.result()

def test_other_thread(tq_app, caplog):
    handle = fails_once.send("other")
    tq_app.drain()
    tq_app.advance("1m")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(handle.result)
        finish_after("still waiting", caplog, tq_app, handle)
        waiting.result()
"""
app = App()


@app.task
def receipt():
    return "sent"


def test_the_warnings_escape_the_capture_and_have_the_tasks_error(tmp_path):
    (tmp_path / "test_waits.py").write_text(TESTS)
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "pytest", "-p", "tq.testing", "-c", os.devnull, "--rootdir", "."]

    run = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=2 * DEADLINE_S
    )

    assert run.returncode == 0, run.stdout
    assert re.search(r"tq_app: the test waits .*tq_app.finish.*KeyError: 'own'", run.stderr)
    assert re.search(r"tq_app: still waiting .*tq_app.drain.*KeyError: 'other'", run.stderr)


def test_the_advice_after_a_timeout_suits_the_thread(tq_app):
    handle = receipt.send()

    with pytest.raises(TimeoutError, match="leave it out"):
        handle.result(0.01)
    with ThreadPoolExecutor() as pool, pytest.raises(TimeoutError, match="have the test call tq_app.drain"):
        pool.submit(handle.result, 0.01).result()


def test_the_guides_test_of_a_route_passes(tq_app):
    blocks = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs/reference/testing.md").read_text())
    guide, api = {}, FastAPI()
    exec(next(block for block in blocks if "test_a_route_that_waits" in block), guide)
    api.post("/orders/1/receipt")(lambda: receipt.send().result())

    guide["test_a_route_that_waits"](tq_app, TestClient(api))

    assert [each.result for each in tq_app.tasks(receipt)] == ["sent"]
