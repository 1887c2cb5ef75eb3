"""The key-value store on RocksDB: restarts, backups, metrics and the disk reserve."""

import asyncio
import shutil

import pytest

from tests.integration.broker.api.rest.serving import running
from tq import AsyncClient, BrokerUnavailable
from tq.broker.admission.disk_reserve import MEASURE_INTERVAL_MS
from tq.broker.engine.kv.reader import read_page
from tq.broker.storage.data_dir import STORE_NAME
from tq.broker.storage.rocks import RocksStore
from tq.messages import KvGet


async def test_fields_survive_a_restart_and_are_in_backups_and_metrics(tmp_path):
    async with running(tmp_path) as broker, AsyncClient(broker.addresses["tcp"]) as client:
        task_id = await client.submit_task("t", metadata={"shares": "the table"})
        await client.kv.put("k", b"value", ttl="1d", seal=True)
        await client.backup(str(tmp_path / "backup"))
    async with running(tmp_path) as broker, AsyncClient(broker.addresses["tcp"]) as client:
        assert await client.kv.put("k", b"other") == (False, 1)
        assert (await client.get_task(task_id)).view.metadata == {"shares": "the table"}
        assert "\ntq_kv_value_bytes 5.0\n" in (await broker.http.get("/metrics")).text

    store = RocksStore.open(str(tmp_path / "backup" / STORE_NAME), create=False)
    try:
        assert [item.value for item in read_page(store, KvGet(("k",))).items] == [b"value"]
    finally:
        store.close()


async def test_below_the_disk_reserve_puts_are_rejected_and_deletes_work(tmp_path, monkeypatch):
    async with running(tmp_path) as broker, AsyncClient(broker.addresses["tcp"]) as client:
        await client.kv.put("k", b"value")
        full = shutil.disk_usage(tmp_path)._replace(free=1)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
        await asyncio.sleep(2 * MEASURE_INTERVAL_MS / 1000)

        with pytest.raises(BrokerUnavailable, match="new work is rejected.*disk space is low"):
            await client.kv.put("k", b"more", call_timeout=4)
        await client.kv.delete("k")
        assert await client.kv.get("k") is None
