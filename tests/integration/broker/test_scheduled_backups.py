"""Scheduled backups of a real broker, driven by a manual clock."""

import errno
import os
import shutil
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.integration.broker.api.rest.serving import running
from tests.support.admin import Admin
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import AsyncClient
from tq.broker.engine.admin.backup_schedule import RETRY_MS, BackupSchedule
from tq.clock import ManualClock
from tq.config import BackupSection, ConfigProblems, load_broker
from tq.messages import Health

DAY_MS = 86_400_000


def names(directory):
    return sorted(path.name for path in directory.iterdir())


@asynccontextmanager
async def schedules(tmp_path, clock, rewrite=lambda reply: reply):
    """Yield a factory of schedules that keep two backups, as successive broker processes would."""
    async with (
        running(tmp_path) as broker,
        AsyncClient(broker.addresses["tcp"], timeout=DEADLINE_S) as client,
    ):

        async def send(request):
            return rewrite(await client.call(request))

        settings = BackupSection(str(tmp_path / "backups"), keep=2)
        yield partial(
            BackupSchedule,
            settings,
            send,
            clock,
            node_id="n",
            data_dir=tmp_path / "data",
            reserve_bytes=2**20,
        )


async def test_the_schedule_survives_restarts_and_prunes_only_its_own_backups(tmp_path):
    clock, directory = ManualClock(), tmp_path / "backups"
    foreign = ["monday", "n-2-20200101T000000Z", "n-20201399T000000Z", "n-20990101T000000Z"]
    for name in [*foreign, "n-20231114T221319Z"]:  # the last one was interrupted
        (directory / name).mkdir(parents=True)

    async with schedules(tmp_path, clock) as restart:
        for _ in range(5):
            schedule = restart()
            await schedule.poll()
            clock.advance(DAY_MS // 2)
        assert schedule.samples()[:3] == (clock.now_ms() - DAY_MS // 2, DAY_MS, 0)
    assert names(directory) == sorted([*foreign, "n-20231115T221320Z", "n-20231116T221320Z"])


@pytest.mark.parametrize("cause", ["no leader", "0 MiB are free"])
async def test_a_failure_is_counted_prunes_nothing_and_is_retried(tmp_path, monkeypatch, cause):
    clock, faults = ManualClock(), set()

    def rewrite(reply):
        return reply._replace(leader="") if isinstance(reply, Health) and "no leader" in faults else reply

    def disk_usage(path, real=shutil.disk_usage):
        return real(path)._replace(free=2**20 - 1) if "0 MiB are free" in faults else real(path)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)

    async with schedules(tmp_path, clock, rewrite) as create:
        schedule = create()
        for _ in range(2):
            await schedule.poll()
            clock.advance(DAY_MS)
        kept = names(tmp_path / "backups")
        faults.add(cause)
        with logged() as log:
            await schedule.poll()
            await schedule.poll()
        assert cause in log.lines("backup_failed")[0]["message"]
        assert (schedule.samples().failures, names(tmp_path / "backups")) == (1, kept)
        faults.clear()
        clock.advance(RETRY_MS)
        await schedule.poll()
        assert schedule.samples().newest_ms == clock.now_ms()


async def test_a_backup_to_another_mount_is_exported_and_restores_to_a_new_disk(tmp_path, monkeypatch):
    def rename(source, target):
        assert tmp_path / "data" in source.parents, "the checkpoint must be able to hard-link"
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    (tmp_path / "data/backup-staging/store").mkdir(parents=True)  # left by a crash

    async with running(tmp_path, f"backup: {{directory: {tmp_path}/b, interval_seconds: 1}}") as broker:
        monkeypatch.setattr(Path, "rename", rename)

        async def newest():
            text = (await broker.http.get("/metrics")).text
            return float(text.split("\ntq_backup_last_success_timestamp_seconds ")[1].split()[0])

        await async_wait_until(newest, every=0.1)
    monkeypatch.undo()
    backup, disk = str(min(tmp_path.glob("b/node1-*"))), tmp_path / "disk"
    (disk / "lost+found").mkdir(parents=True)

    assert not (tmp_path / "data/backup-staging").exists()
    assert Admin().document("restore", backup, "--data-dir", str(disk))["data_dir"] == str(disk)
    assert Admin().document("verify", str(disk))["status"] == "good"


def test_the_stackduck_backend_rejects_a_backup_directory(tmp_path):
    file = tmp_path / "tq.yaml"
    file.write_text("backend: {redis_url: 'redis://r', database_url: 'postgres://p/d'}")

    with pytest.raises(ConfigProblems, match="backup tools of PostgreSQL"):
        load_broker(str(file), {"TQ_BACKUP_DIR": "/backups"})


@pytest.mark.parametrize("unreadable", ["manifest.json", "CURRENT"])
async def test_a_passing_io_error_deletes_no_backup_and_leaves_no_partial_one(
    tmp_path, monkeypatch, unreadable
):
    clock, directory = ManualClock(), tmp_path / "backups"

    def stat(path, *, real=os.stat, **options):
        if str(path).startswith(str(directory)) and str(path).endswith(unreadable):
            raise OSError(errno.EIO, "Input/output error")
        return real(path, **options)

    async with schedules(tmp_path, clock) as restart:
        schedule = restart()
        await schedule.poll()
        before = names(directory)
        clock.advance(DAY_MS)
        with monkeypatch.context() as patch, logged() as log:
            patch.setattr(os, "stat", stat)
            await schedule.poll()

    assert names(directory) == before != []
    assert "Input/output error" in log.lines("backup_failed")[0]["message"]
