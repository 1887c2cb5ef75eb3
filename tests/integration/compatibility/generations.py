"""A continuous backup that two clusters have written. A release begins it, and this tree continues it."""

import asyncio
from contextlib import suppress
from pathlib import Path

from tests.integration.broker.backup.running import restored
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.broker import RECORDED_AT_MS, serving
from tests.support.waiting import async_wait_until
from tq import AsyncClient, TqError
from tq.admin.main import main as admin
from tq.clock import ManualClock

GENERATIONS = "generations"
"""It holds the backup in `store`, and the data directories `original` and `rehearsal`."""


class SharedBackup:
    """The backup and the data directories of its clusters. Each task is known by a name."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.store = (directory / "store").absolute()

    async def write_conflict(self) -> None:
        """Let the original go on in generation 1 after a restored copy has begun generation 2."""
        await self.submit("original", "shared", generation=1, minute=0)
        assert await self.restore("rehearsal") == 0
        await self.submit("rehearsal", "rehearsed", generation=2, minute=1)
        await self.submit("original", "real", generation=1, minute=2)
        assert list(self.store.glob("conflict-*"))

    async def submit(self, cluster: str, name: str, *, generation: int, minute: int) -> None:
        """Run the cluster's broker until that generation has a new task."""

        async def is_uploaded() -> bool:
            with suppress(TqError):  # a new generation has no base backup at first
                return ids_of(name) <= await restored(self.store, number=generation)
            return False

        clock = ManualClock(RECORDED_AT_MS + minute * 60_000)
        async with (
            serving(self._directory / cluster, clock, backup=self.store) as at,
            AsyncClient(at["tcp"]) as client,
        ):
            await client.submit_task(name, task_id=task_id(GENERATIONS, name))
            await async_wait_until(is_uploaded, what=f"{name} in generation {generation}", every=0.3)

    async def restore(self, cluster: str, *options: str) -> int:
        """Return the exit code of `tq-admin restore`."""
        command = ["restore", self.store.as_uri(), "--data-dir", str(self._directory / cluster), *options]
        return await asyncio.to_thread(admin, command)


def ids_of(*names: str) -> set[str]:
    return {task_id(GENERATIONS, name) for name in names}
