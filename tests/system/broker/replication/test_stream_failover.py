"""A stream and its progress on three broker processes whose leader is killed."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx

from lab.processes import start_worker
from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tq import App

JOBS = """
import itertools, os, time
from tq import App, current
app = App()

@app.task
def count():
    current().progress(0.5, "counting")
    for number in itertools.count():
        if os.path.exists(os.path.dirname(__file__) + "/enough"):
            return number
        current().emit(number)
        time.sleep(0.002)
"""


def read_events(url):
    with httpx.stream("GET", url, timeout=DEADLINE_S) as response:
        data = [json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: ")]
    return [each for each in data if isinstance(each, int) or "fraction" not in each]


def test_a_failover_loses_and_repeats_nothing(tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        brokers = start_cluster(tmp_path, stack)
        app = App(brokers.addresses)
        stack.callback(app.close)
        stack.enter_context(start_worker(tmp_path, brokers.addresses, "jobs:app", python_path=tmp_path))
        handle = app.handle(app.client.submit_task("jobs.count"))
        follower = brokers.api_address(brokers.followers()[0], "rest")
        events = pool.submit(read_events, f"http://{follower}/api/v1/tasks/{handle.id}/stream")

        seen = []
        for value in handle.stream(DEADLINE_S):
            seen.append(value)
            if value == 100:
                brokers.kill(brokers.wait_for_leader())
                wait_until(lambda: handle.progress().text == "counting")
            if value == 300:
                (tmp_path / "enough").touch()

        assert seen == list(range(handle.result(DEADLINE_S)))
        assert events.result(DEADLINE_S) == [*seen, {"status": "completed", "reason": None}]
