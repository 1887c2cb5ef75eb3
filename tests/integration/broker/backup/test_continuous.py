"""What a broker uploads and prunes, and what it does when the store is down or belongs to another."""

import asyncio
import shutil
import threading
import time
from types import SimpleNamespace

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
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import AsyncClient
from tq.broker.backup import continuous, source
from tq.broker.backup.archive import Archive, Generation, ObjectDamaged
from tq.broker.backup.layout import Base, Head
from tq.broker.backup.writer import GenerationWriter
from tq.broker.engine.commit import applier
from tq.broker.replication.journal import cache
from tq.telemetry.logs import iso_time


@pytest.fixture
def store(tmp_path):
    return tmp_path / "store"


def objects(store):
    return {path: path.read_bytes() for path in store.rglob("*") if path.is_file()}


async def lags_by(broker, seconds):
    return await metric(broker, "tq_backup_lag_seconds") >= seconds


class Outage:
    """Counts the requests to the store, and makes them fail while it is on."""

    def __init__(self, monkeypatch):
        self.is_on, self.requests = False, 0
        opened = Archive.store.func

        def store(archive):
            self.requests += 1
            if self.is_on:
                raise ConnectionRefusedError("the store is down")
            return opened(archive)

        monkeypatch.setattr(Archive, "store", property(store))
        monkeypatch.setattr(continuous, "LATE_SLACK_S", 0)


@pytest.fixture
def outage(monkeypatch):
    return Outage(monkeypatch)


async def test_an_outage_stops_no_write_is_reported_and_leaves_no_gap(tmp_path, store, outage):
    with logged() as log:
        async with backing_up(tmp_path, store) as broker:
            await uploaded(broker, store)
            outage.is_on = True
            sent = {await broker.submit() for _ in range(5)}
            # The lag alone proves nothing: until its next update, it is that of the first base backup.
            await async_wait_until(lambda: log.lines("backup_failed"), every=0.05)
            await async_wait_until(lambda: lags_by(broker, 1.0), every=0.05)
            health = await problem(broker, "of writes are in no backup")
            assert health["status"] == "degraded"
            assert (await broker.http.get("/readyz")).status_code == 200

            outage.is_on = False
            await uploaded(broker, store)
    assert "the store is down" in log.lines("backup_failed")[0]["message"]
    assert await restored(store) == sent
    assert len(generation(store).listing().bases) == 1


async def test_the_journal_is_kept_through_an_outage_up_to_a_bound(tmp_path, store, outage, monkeypatch):
    for name in ("TRAILING_ENTRIES", "TRIM_ENTRIES_MIN", "MARK_ENTRIES"):
        monkeypatch.setattr(cache, name, 2)
    monkeypatch.setattr(cache, "KEPT_ENTRIES_MAX", 30)
    monkeypatch.setattr(applier, "SYNC_ENTRIES", 1)  # the journal is trimmed after a sync of the store
    sent = set()

    async def submit_during_an_outage(broker, count):
        outage.is_on = True
        for _ in range(count):
            sent.add(await broker.submit())
        outage.is_on = False
        await uploaded(broker, store)

    with logged() as log:
        async with backing_up(tmp_path, store) as broker:
            await uploaded(broker, store)
            await submit_during_an_outage(broker, 20)
            assert not log.lines("backup_gap")
            await submit_during_an_outage(broker, 60)
    assert len(log.lines("backup_gap")) == 1
    before, after = generation(store).listing().spans()
    assert await restored(store) == sent
    assert len(await restored(store, before.last_ms)) == 20
    with pytest.raises(ObjectDamaged, match=f"can be restored is {iso_time(before.last_ms)}"):
        await restored(store, after.first_ms - 1)


def empty(store):
    shutil.rmtree(store / "000001")


def corrupt_the_head(store):
    (store / "000001" / "head.json").write_text("junk")


@pytest.mark.parametrize("harm", [empty, corrupt_the_head])
async def test_the_next_upload_notices_a_store_that_has_changed(harm, tmp_path, store):
    with logged() as log:
        async with backing_up(tmp_path, store) as broker:
            sent = {await broker.submit()}
            await uploaded(broker, store)
            harm(store)
            sent.add(await broker.submit())
            await async_wait_until(lambda: len(log.lines("backed_up")) == 2)
    assert "head.json has changed or is missing" in log.lines("backup_failed")[0]["message"]
    assert await restored(store) == sent


async def test_a_mount_that_was_absent_gets_the_entries_that_it_missed(tmp_path, store):
    async with backing_up(tmp_path, store) as broker:
        sent = {await broker.submit()}
        await uploaded(broker, store)
        store.rename(tmp_path / "mounted")
        store.mkdir()
        sent.add(await broker.submit())
        await uploaded(broker, store)
        store.rename(tmp_path / "mount point")
        (tmp_path / "mounted").rename(store)
        sent.add(await broker.submit())
        await uploaded(broker, store)
    assert await restored(store) == sent


async def test_a_directory_that_is_missing_at_a_start_is_an_outage_until_it_is_mounted(tmp_path, store):
    async with backing_up(tmp_path, store) as broker:
        sent = {await broker.submit()}
        await uploaded(broker, store)
    store.rename(tmp_path / "share")
    async with backing_up(tmp_path, store) as broker:
        sent.add(await broker.submit())
        await problem(broker, "is missing; mount it, or create it")
        assert not store.exists()
        (tmp_path / "share").rename(store)
        await uploaded(broker, store)
        await healthy(broker)
    assert await restored(store) == sent
    assert len(generation(store).listing().bases) == 1


async def test_a_directory_that_disappears_is_an_outage_until_it_is_created(tmp_path, store):
    async with backing_up(tmp_path, store) as broker:
        await uploaded(broker, store)
        store.rename(tmp_path / "share")
        task_id = await broker.submit()
        await problem(broker, "is missing; mount it, or create it")
        assert not store.exists()
        store.mkdir()
        await uploaded(broker, store)
    assert await restored(store) == {task_id}


async def test_a_first_start_and_a_changed_url_create_the_directory(tmp_path):
    sent = set()
    for store in (tmp_path / "one" / "tq", tmp_path / "two words" / "tq"):
        async with backing_up(tmp_path, store) as broker:
            sent.add(await broker.submit())
            await uploaded(broker, store)
        assert await restored(store) == sent


async def test_the_head_is_written_once_for_all_the_segments_of_an_upload(
    tmp_path, store, outage, monkeypatch
):
    monkeypatch.setattr(source, "SEGMENT_BYTES", 1)
    monkeypatch.setattr(source, "READ_ENTRIES_MAX", 1)
    write, written = Archive.write, []

    def record(archive, path, *arguments, **options):
        write(archive, path, *arguments, **options)
        written.append(path.split("/")[1])

    async with backing_up(tmp_path, store) as broker:
        await uploaded(broker, store)
    monkeypatch.setattr(Archive, "write", record)
    outage.is_on = True
    async with backing_up(tmp_path, store) as broker:
        sent = {await broker.submit() for _ in range(5)}
        outage.is_on = False
        await uploaded(broker, store)
    assert written.index("head.json") >= 5
    assert await restored(store) == sent


async def test_health_names_a_store_that_forbids_deletes_until_it_allows_them(tmp_path, store, monkeypatch):
    def forbid(generation, keep):
        raise PermissionError("deletes are forbidden")

    monkeypatch.setattr(continuous, "BASE_RETRY_S_MAX", 0.1)
    monkeypatch.setattr(Generation, "prune", forbid)  # root may delete from any directory
    async with backing_up(tmp_path, store) as broker:
        assert (await problem(broker, "old backups cannot be deleted"))["status"] == "degraded"

        async def has_failed_again():
            return await metric(broker, "tq_backup_failures_total") > 3

        await async_wait_until(has_failed_again, every=0.05)
        monkeypatch.undo()
        await healthy(broker)


@pytest.mark.parametrize("part", ["files", "bases", "log"])
async def test_a_start_takes_a_base_backup_if_objects_are_missing(part, tmp_path, store):
    async with backing_up(tmp_path, store) as broker:
        await uploaded(broker, store)
        task_id = await broker.submit()
    shutil.rmtree(store / "000001" / part)
    with logged() as log:
        async with backing_up(tmp_path, store) as broker:
            await async_wait_until(lambda: log.lines("backed_up"))
            await uploaded(broker, store)
    assert await restored(store) == {task_id}


async def test_only_a_restored_broker_follows_a_generation_without_a_head(tmp_path, store):
    async with backing_up(tmp_path / "first", store) as broker:
        task_id = await broker.submit()
        await uploaded(broker, store)
    await restore(store, tmp_path / "second")
    corrupt_the_head(store)
    async with backing_up(tmp_path / "empty", store) as broker:
        await problem(broker, "the backup's owner is unknown")
    async with backing_up(tmp_path / "second", store) as broker:
        await uploaded(broker, store, 2)
    assert await restored(store) == {task_id}


async def test_a_stop_during_an_upload_still_uploads_the_last_entries(tmp_path, store, monkeypatch):
    write_head, stalls_s = Generation.write_head, []

    def write_then_stall(self, head, **options):
        write_head(self, head, **options)
        time.sleep(stalls_s.pop() if stalls_s else 0)

    monkeypatch.setattr(Generation, "write_head", write_then_stall)
    async with backing_up(tmp_path, store) as broker:
        await uploaded(broker, store)
        stalls_s.append(1)
        sent = {await broker.submit()}
        await async_wait_until(lambda: not stalls_s, every=0.02)
        sent.add(await broker.submit())
    assert await restored(store) == sent


async def test_a_stop_just_after_the_first_base_backup_uploads_the_last_entries(tmp_path, store, monkeypatch):
    write_manifest, finish = Generation.write_manifest, continuous.ContinuousBackup.finish
    is_stopping = threading.Event()

    def write_then_stall(*arguments):
        write_manifest(*arguments)
        is_stopping.wait(DEADLINE_S)

    async def release_and_finish(backup):
        is_stopping.set()
        await finish(backup)

    monkeypatch.setattr(Generation, "write_manifest", write_then_stall)
    monkeypatch.setattr(continuous.ContinuousBackup, "finish", release_and_finish)
    async with backing_up(tmp_path, store) as broker:
        await async_wait_until(lambda: list(store.glob("*/bases/*.json")), every=0.02)
        task_id = await broker.submit()
    assert await restored(store) == {task_id}


@pytest.mark.parametrize(("index", "has_gap"), [(0, False), (3, True)])
async def test_the_next_leader_continues_an_empty_first_base_and_reports_any_other_gap(index, has_gap, store):
    store.mkdir()
    first = generation(store)
    first.write_manifest(Base(index, time_ms=1), {"files": []})
    writer = GenerationWriter(first, Head(["n1"]), source=SimpleNamespace(), conflicts=None)
    with logged() as log:
        await writer.resume(first.listing())
    assert writer.needs_base == bool(log.lines("backup_gap")) == has_gap


async def test_an_idle_broker_makes_no_requests(tmp_path, store, outage):
    with logged() as log:
        async with backing_up(tmp_path, store) as broker:
            await async_wait_until(lambda: log.lines("backed_up"))
            await uploaded(broker, store)

            async def is_quiet():
                before = outage.requests
                await asyncio.sleep(0.5)
                return outage.requests == before

            await async_wait_until(is_quiet)


async def test_pruning_keeps_the_newest_base_backups_which_share_their_files(tmp_path, store):
    with logged() as log:
        async with backing_up(tmp_path, store, interval_seconds=1, keep=2) as broker:
            sent = set()
            for count in (1, 2, 3):
                sent.add(await broker.submit())
                await async_wait_until(lambda count=count: len(log.lines("backed_up")) >= count)
            await async_wait_until(lambda: len(generation(store).listing().bases) == 2, every=0.02)
    listing = generation(store).listing()
    older, newer = (generation(store).manifest(base)["files"] for base in listing.bases[-2:])
    tables = [{file["object"] for file in files if file["name"].endswith(".sst")} for files in (older, newer)]
    assert tables[0] & tables[1]
    assert await restored(store) == sent
    assert await restored(store, listing.bases[0].time_ms) <= sent


async def test_a_restored_broker_begins_a_generation_and_leaves_the_old_one_unchanged(tmp_path, store):
    async with backing_up(tmp_path / "first", store) as broker:
        await uploaded(broker, store)
        kept = await broker.submit()
        await uploaded(broker, store)
        until_ms = generation(store).listing().spans()[0].last_ms
        undone = await broker.submit()
    before, last_ms = objects(store), generation(store).listing().spans()[0].last_ms

    await restore(store, tmp_path / "second", until_ms)
    async with backing_up(tmp_path / "second", store) as broker:
        later = await broker.submit()
        await uploaded(broker, store, 2)

    assert objects(store / "000001") == before
    assert await restored(store) == {kept, later}
    assert await restored(store, last_ms) == {kept, undone}


async def test_other_clusters_are_refused_the_url_and_go_on_serving(tmp_path, store):
    async with backing_up(tmp_path / "owner", store) as owner:
        await uploaded(owner, store)
        async with backing_up(tmp_path / "empty", store) as stranger:
            await problem(stranger, "holds another cluster's backup")
            await stranger.submit()

        async def keep_writing():
            while True:
                await owner.submit()
                await asyncio.sleep(0.05)

        await restore(store, tmp_path / "copy")
        writing = asyncio.create_task(keep_writing())
        async with backing_up(tmp_path / "copy", store, log_interval_seconds=1) as copy:
            await problem(copy, "another cluster is writing")
        writing.cancel()
    assert [path.name for path in store.iterdir()] == ["000001"]


async def test_a_broker_whose_log_went_back_begins_a_generation(tmp_path, store):
    async with backing_up(tmp_path / "broker", store) as broker:
        await uploaded(broker, store)
    shutil.copytree(tmp_path / "broker", tmp_path / "older")
    async with backing_up(tmp_path / "broker", store) as broker:
        for _ in range(3):
            await broker.submit()
        await uploaded(broker, store)
    async with backing_up(tmp_path / "older", store) as broker:
        task_id = await broker.submit()
        await uploaded(broker, store, 2)
    assert await restored(store) == {task_id}


async def test_recover_undoes_the_deletion_of_a_namespace(tmp_path, store):
    async with backing_up(tmp_path, store) as broker:
        admin = Admin(broker.addresses["tcp"])
        await uploaded(broker, store)
        await asyncio.to_thread(admin.document, "namespaces", "create", "shop")
        async with AsyncClient(f"tq://{admin.address}/shop") as client:
            task_id = await client.submit_task("t", b"order")
            until = (await client.get_task(task_id)).created_at.isoformat()
        await asyncio.to_thread(admin.document, "namespaces", "delete", "shop", "--yes")
        await uploaded(broker, store)

        await asyncio.to_thread(admin.document, "recover", store.as_uri(), "shop", "--until", until, "--yes")

        async with AsyncClient(f"tq://{admin.address}/shop") as client:
            assert (await client.get_task(task_id)).status == "pending"
