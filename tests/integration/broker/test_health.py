"""What a node reports about reads that fail, and about corrupt data that it has set aside."""

import os
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.integration.broker.api.rest.serving import running
from tests.integration.broker.backup.running import healthy, metric, problem
from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tq import AsyncClient
from tq.broker import health
from tq.broker.storage.rebuild import quarantine
from tq.clock import ManualClock, SystemClock


@contextmanager
def failing_reads(store):
    """Make the open table files refer to a directory, so that the kernel fails every read of them."""
    directory, saved = os.open(store, os.O_RDONLY), {}
    for link in list(Path("/proc/self/fd").iterdir()):
        with suppress(FileNotFoundError):
            if link.readlink().parent == store and link.readlink().suffix == ".sst":
                saved[int(link.name)] = os.dup(int(link.name))
    for descriptor in saved:
        os.dup2(directory, descriptor)
    try:
        yield
    finally:
        for descriptor, original in saved.items():
            os.dup2(original, descriptor)
            os.close(original)
        os.close(directory)


@pytest.mark.usefixtures("linux")
async def test_a_read_that_fails_is_in_the_log_the_metrics_and_health(tmp_path, monkeypatch):
    with logged() as log:
        async with running(tmp_path) as broker, AsyncClient(broker.addresses["tcp"]) as client:
            task_id = await client.submit_task("t", os.urandom(50_000), delay="1d")
            await client.backup(str(tmp_path / "backup"))  # it moves the payload into a table file
            with failing_reads(tmp_path / "data" / "store"):
                assert (await broker.http.get(f"/api/v1/tasks/{task_id}")).is_server_error

            assert (await problem(broker, "failed with an I/O error"))["status"] == "degraded"
            assert await metric(broker, "tq_disk_read_errors_total") >= 1
            assert await metric(broker, "tq_store_corrupt") == 0
            (line,) = await async_wait_until(lambda: log.lines("disk_unreadable"))
            assert ".sst" in line["found"]

            monkeypatch.setattr(health, "UNREADABLE_MS", 0)
            with failing_reads(tmp_path / "data" / "store"):
                await broker.http.get(f"/api/v1/tasks/{task_id}")
            await healthy(broker)


@pytest.mark.parametrize(("age_ms", "gauge"), [(0, 1), (health.QUARANTINE_SHOWN_MS, 0)])
async def test_the_corruption_gauge_outlasts_the_restart_that_sets_the_data_aside(age_ms, gauge, tmp_path):
    async with running(tmp_path):
        pass
    quarantine(tmp_path / "data", ManualClock(SystemClock().now_ms() - age_ms))
    async with running(tmp_path) as broker:
        assert await metric(broker, "tq_store_corrupt") == gauge
        await healthy(broker)
