"""A broker in this process that backs up to a directory, and restores of that backup."""

import asyncio
import shutil
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

from tests.integration.broker.api.rest.serving import get, running
from tests.support.waiting import async_wait_until
from tq.admin import offline
from tq.broker.backup.archive import Archive, Generation
from tq.broker.offline.export import export_namespace
from tq.broker.offline.rebuild import from_archive
from tq.model import ids


@asynccontextmanager
async def backing_up(home, store, **settings):
    """store: the directory of the backup."""
    home.mkdir(exist_ok=True)
    section = {"directory": store.as_uri(), "log_interval_seconds": 0.1, **settings}
    async with running(home, f"backup: {section}") as broker:
        yield broker


def generation(store, number=1):
    return Generation(Archive(store.as_uri()), number)


async def applied_index(broker):
    return (await get(broker, "/cluster"))["members"][0]["applied_index"]


async def uploaded(broker, store, number=1):
    """Wait until the backup has everything that the broker has acknowledged."""
    index, head = await applied_index(broker), store / f"{number:06}" / "head.json"
    await async_wait_until(lambda: head.exists() and generation(store, number).listing().bases, every=0.02)
    await async_wait_until(lambda: generation(store, number).head().last_index >= index, every=0.02)


async def problem(broker, text):
    """Wait until health has a problem with this text, and return the report."""

    async def report():
        health = (await broker.http.get("/api/v1/health")).json()
        return any(text in each for each in health["problems"]) and health

    return await async_wait_until(report, what=text, every=0.02)


def tasks_in(directory):
    items = export_namespace(directory, "default", "", 0)
    return {ids.to_text(item.task_id) for item in items if item.task_id}


def restored_tasks(store, until_ms=None, number=None):
    """Return the ids of the tasks in a restore, and its report."""
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory, "store")
        rebuilt = from_archive(store.as_uri(), target, until_ms, lambda size: None, number=number)
        return tasks_in(Path(directory)), rebuilt


async def restored(store, until_ms=None, number=None):
    return (await asyncio.to_thread(restored_tasks, store, until_ms, number))[0]


async def metric(broker, name):
    lines = (await broker.http.get("/metrics")).text.splitlines()
    (line,) = (line for line in lines if line.startswith(name))
    return float(line.split()[-1])


async def healthy(broker):
    async def has_no_problem():
        return not (await broker.http.get("/api/v1/health")).json()["problems"]

    await async_wait_until(has_no_problem, every=0.02)


async def restore(store, home, until_ms=None, number=None):
    """Make the data directory of `backing_up`, as `tq-admin restore` does."""

    def work():
        shutil.rmtree(home, ignore_errors=True)
        target, options = home / "data" / "store", {"number": number, "ends_leases": True}
        rebuilt = from_archive(store.as_uri(), target, until_ms, lambda size: None, **options)
        offline.finish_restore(
            home / "data", rebuilt.store_index, rebuilt.version, is_node=False, url=store.as_uri()
        )

    await asyncio.to_thread(work)
