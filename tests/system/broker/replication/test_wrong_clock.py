"""A node whose clock is a year ahead leads, and nothing happens before its time."""

from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.brokers import start_cluster
from tq import Client

AHEAD = """
import sys, time
if any("n3" in argument for argument in sys.argv):
    real = time.time_ns
    time.time_ns = lambda: real() + 365 * 24 * 3600 * 10**9
"""


def test_leader_with_a_wrong_clock_goes_by_the_others_and_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(AHEAD)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    soon = datetime.now(UTC) + timedelta(days=2)
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        client = stack.enter_context(Client(brokers.addresses))
        before = client.submit_task("t", schedule_at=soon)
        assert brokers.ask("n3", "POST", "/cluster/transfer", {"node_id": "n3"})[1]["leader"] == "n3"
        task_id = client.submit_task("t", schedule_at=soon)

        for each in (before, task_id):
            task = client.get_task(each)
            assert task.status == "scheduled"
            assert abs(task.created_at - datetime.now(UTC)) < timedelta(hours=1)
        assert "ahead of the other nodes'" in brokers.ask("n3", "GET", "/health")[1]["problems"][0]
