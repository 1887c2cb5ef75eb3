"""Periodic backups with pruning.

The backup directory is the only state: a backup's name holds its node and start time, so the schedule
survives restarts and several nodes can share a directory.
"""

import asyncio
import re
import shutil
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from tq.broker.engine.admin.backups import MANIFEST, STORE, size_of
from tq.broker.metrics.samples import BackupSamples
from tq.clock import Clock
from tq.config import BackupSection
from tq.errors import BrokerUnavailable, TqError
from tq.host import paths
from tq.messages import BackedUp, Backup, GetHealth, Health, Reply, Request
from tq.telemetry.logs import get_logger

_log = get_logger("broker")

POLL_S = 60.0
"""How often to check whether a backup is due. A starting node also gets this long to catch up."""
RETRY_MS = 10 * 60_000
MIB = 1024 * 1024
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"


class _Entry(NamedTuple):
    started_ms: int
    path: Path
    is_complete: bool


class BackupSchedule:
    """Takes and prunes one node's periodic backups. `send` runs a request on that node, or raises TqError."""

    def __init__(
        self,
        settings: BackupSection,
        send: Callable[[Request], Awaitable[Reply]],
        clock: Clock,
        *,
        node_id: str,
        data_dir: str,
        reserve_bytes: int,
    ) -> None:
        assert settings.directory is not None
        self._directory = Path(settings.directory).absolute()
        self._interval_ms = int(settings.interval_seconds * 1000)
        self._keep = settings.keep
        self._send = send
        self._clock = clock
        self._node_id = node_id
        self._data_dir = Path(data_dir)
        self._reserve_bytes = reserve_bytes
        self._newest_ms = 0
        self._failures = 0
        self._retry_at_ms = 0

    def samples(self) -> BackupSamples:
        return BackupSamples(self._newest_ms, self._interval_ms, self._failures)

    async def run(self) -> None:
        """Take backups when they are due, until cancelled."""
        with suppress(OSError):  # the first poll reports it
            await self._find_newest()
        while True:
            await asyncio.sleep(min(POLL_S, self._interval_ms / 1000))
            await self.poll()

    async def poll(self) -> None:
        """Back up and prune if a backup is due. Failures are logged, counted and retried."""
        if self._clock.monotonic_ms() < self._retry_at_ms:
            return
        try:
            await self._find_newest()
            if self._clock.now_ms() - self._newest_ms >= self._interval_ms:
                await self._back_up()
        except (OSError, TqError) as error:
            self._failures += 1
            self._retry_at_ms = self._clock.monotonic_ms() + min(RETRY_MS, self._interval_ms)
            _log.error("backup_failed", f"the scheduled backup to {self._directory} failed: {error}")

    async def _find_newest(self) -> None:
        complete = [entry for entry in await asyncio.to_thread(self._list) if entry.is_complete]
        self._newest_ms = complete[-1].started_ms if complete else 0

    async def _back_up(self) -> None:
        health = await self._send(GetHealth())
        assert isinstance(health, Health)
        if not health.leader:
            # Otherwise an isolated or emptied node would replace its good backups with stale ones.
            raise BrokerUnavailable("this node has no leader, so its data may be stale")
        await asyncio.to_thread(self._make_room)
        started = datetime.fromtimestamp(self._clock.now_ms() // 1000, UTC)
        reply = await self._send(Backup(str(self._directory / f"{self._node_id}-{started:{_TIME_FORMAT}}")))
        assert isinstance(reply, BackedUp)
        _log.info("backed_up", f"wrote {reply.directory}", index=reply.at_index, bytes=reply.bytes)
        await self._find_newest()
        await asyncio.to_thread(self._prune)

    def _list(self) -> list[_Entry]:
        """This node's backups, oldest first. Those dated in the future are neither counted nor pruned."""
        self._directory.mkdir(parents=True, exist_ok=True)
        pattern = re.compile(rf"{re.escape(self._node_id)}-(\d{{8}}T\d{{6}}Z)")
        entries = []
        for path in self._directory.iterdir():
            if (match := pattern.fullmatch(path.name)) and stat.S_ISDIR(path.lstat().st_mode):
                with suppress(ValueError):  # not a date
                    started_ms = int(datetime.fromisoformat(match[1]).timestamp()) * 1000
                    entries.append(_Entry(started_ms, path, paths.is_file(path / MANIFEST)))
        return sorted(entry for entry in entries if entry.started_ms <= self._clock.now_ms())

    def _make_room(self) -> None:
        """Delete interrupted backups. Raises OSError if a copy would not fit, or would use the reserve."""
        for entry in self._list():
            if not entry.is_complete:
                shutil.rmtree(entry.path)
        needed = size_of(self._data_dir / STORE)
        if self._directory.stat().st_dev == self._data_dir.stat().st_dev:
            needed += self._reserve_bytes
        free = shutil.disk_usage(self._directory).free
        if free < needed:
            raise OSError(
                f"{free // MIB:,} MiB are free and {needed // MIB:,} MiB are needed; "
                "add disk space or delete old backups"
            )

    def _prune(self) -> None:
        for entry in [entry for entry in self._list() if entry.is_complete][: -self._keep]:
            # The manifest goes first, so that a partly deleted backup never looks complete.
            (entry.path / MANIFEST).unlink()
            shutil.rmtree(entry.path)
