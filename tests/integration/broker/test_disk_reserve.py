"""A broker's behaviour as the reported free space falls and recovers."""

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.integration.broker.api.rest.serving import TASKS, running
from tq.broker.admission.disk_reserve import MEASURE_INTERVAL_MS, MIB


async def test_warns_then_rejects_new_tasks_then_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = shutil.disk_usage(tmp_path)._replace(total=900 * MIB)

    async def set_free(mib: int) -> None:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: volume._replace(free=mib * MIB))
        await asyncio.sleep(2 * MEASURE_INTERVAL_MS / 1000)

    await set_free(599)
    async with running(tmp_path) as broker:
        http = broker.http
        health = (await http.get("/health")).json()
        assert health["status"] == "healthy"
        assert "599 MiB free, persistence.disk_reserve_bytes is 300 MiB" in health["problems"][0]
        task_id = await broker.submit()

        await set_free(299)
        rejected = await http.post(TASKS, json={"task_type": "t"})
        assert (rejected.status_code, rejected.json()["outcome"]) == (503, "unavailable")
        assert (await http.post(TASKS, json={"task_type": "t", "task_id": task_id})).status_code == 200
        health = (await http.get("/health")).json()
        assert (health["status"], health["is_disk_full"]) == ("degraded", True)
        assert (await http.get("/readyz")).status_code == 200
        metrics = (await http.get("/metrics")).text
        assert float(metrics.split("\ntq_disk_free_bytes ")[1].split()[0]) == 299 * MIB

        await set_free(600)
        await broker.submit()
        assert (await http.get("/health")).json()["problems"] == []
