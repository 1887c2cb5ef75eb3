"""Two clusters that back up to one URL: each keeps its generation, and a restore never chooses for you."""

import asyncio
import shutil

import pytest

from tests.integration.broker.backup.running import (
    backing_up,
    generation,
    healthy,
    metric,
    problem,
    restore,
    restored,
    uploaded,
)
from tests.support.admin import Admin
from tq.broker.backup.ownership import Ownership
from tq.errors import BadRequest

BOTH = "generation 1 runs from .*; generation 2 runs from .* --generation N"


@pytest.fixture
def store(tmp_path):
    return tmp_path / "store"


async def send(home, store, number=1):
    """Start a broker, and stop it once it has backed up a new task in this generation."""
    async with backing_up(home, store) as broker:
        task_id = await broker.submit()
        await uploaded(broker, store, number)
    return task_id


async def test_both_clusters_go_on_backing_up_and_a_restore_needs_the_generation(
    tmp_path, store, monkeypatch
):
    """It is the same for a rehearsal beside an idle cluster, and for an old cluster that returns."""
    # Even an idle broker writes now and then. `test_continuous` has the restored one that sees it do so.
    monkeypatch.setattr(Ownership, "_check_quiet", lambda *_: asyncio.sleep(0))
    async with backing_up(tmp_path / "old", store) as old:
        shared = await old.submit()
        await uploaded(old, store)
        before_ms = generation(store).listing().spans()[0].last_ms
        await restore(store, tmp_path / "new")
        async with backing_up(tmp_path / "new", store) as new:
            await uploaded(new, store, 2)
            in_old = await old.submit()
            await uploaded(old, store)
            in_new = await new.submit()
            await uploaded(new, store, 2)
            for broker, other in ((old, "000002/"), (new, "000001/")):
                assert (await problem(broker, other))["status"] == "degraded"
                assert await metric(broker, "tq_backup_conflicts") == 1

        with pytest.raises(BadRequest, match=BOTH):
            await restored(store)
        assert await restored(store, number=1) == {shared, in_old}
        assert await restored(store, number=2) == {shared, in_new}
        assert await restored(store, before_ms) == {shared}

        shutil.rmtree(store / "000002")
        await healthy(old)
    assert await restored(store) == {shared, in_old}

    await restore(store, tmp_path / "later")
    latest = await send(tmp_path / "later", store, 3)
    assert await restored(store) == {shared, in_old, latest}


async def test_every_command_lists_both_and_the_choice_ends_the_conflict(tmp_path, store):
    sent = {await send(tmp_path / "production", store)}
    await restore(store, tmp_path / "staging")
    await send(tmp_path / "staging", store, 2)
    sent.add(await send(tmp_path / "production", store))

    data = tmp_path / "recovered" / "data"
    for command, *rest in (["verify"], ["restore", f"--data-dir={data}"], ["recover", "default", "--yes"]):
        done = await asyncio.to_thread(Admin().run, command, str(store), *rest, COLUMNS="500")
        assert (done.exit_code, "Choose one with --generation N" in done.errors) == (1, True), done.errors
    with pytest.raises(BadRequest, match="no generation 3; it has 1, 2"):
        await restored(store, number=3)

    await asyncio.to_thread(Admin().document, "restore", str(store), f"--data-dir={data}", "--generation=1")
    sent.add(await send(data.parent, store, 3))
    assert await restored(store) == sent


async def test_a_copy_of_the_data_directory_does_not_displace_the_original(tmp_path, store):
    shared = await send(tmp_path / "production", store)
    shutil.copytree(tmp_path / "production", tmp_path / "staging")
    sent = {shared, await send(tmp_path / "production", store)}
    in_staging = await send(tmp_path / "staging", store, 2)
    sent.add(await send(tmp_path / "production", store))

    with pytest.raises(BadRequest, match=BOTH):
        await restored(store)
    assert await restored(store, number=1) == sent
    assert await restored(store, number=2) == {shared, in_staging}


async def test_a_restored_broker_waits_for_the_share_that_it_was_restored_from(tmp_path, store):
    sent = {await send(tmp_path / "old", store)}
    await restore(store, tmp_path / "new")
    store.rename(tmp_path / "share")
    async with backing_up(tmp_path / "new", store) as broker:
        sent.add(await broker.submit())
        await problem(broker, "is missing; mount it")
        (tmp_path / "share").rename(store)
        await uploaded(broker, store, 2)
    assert await restored(store) == sent
