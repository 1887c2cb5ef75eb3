"""Checks what a backup that was taken under load restores, and what the continuous backup does."""

import asyncio
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from lab.processes import program
from lab.verification import views_of
from tests.faults.cluster import tenants
from tests.faults.cluster.convergence import differences, digest
from tests.faults.cluster.history import History
from tests.faults.cluster.testbed import POLL_SECONDS, ClusterTestbed
from tq import AsyncClient
from tq.admin import offline

SECONDS_MAX = 120.0
CONTINUOUS = "continuous"
LOG_INTERVAL_SECONDS, BASE_INTERVAL_SECONDS = 0.25, 60


class Backup(NamedTuple):
    """`acknowledged` maps each namespace's address to the tasks that the backup must have."""

    directory: Path
    acknowledged: dict[str, set[bytes]]


async def back_up(testbed: ClusterTestbed, directory: Path, histories: Mapping[str, History]) -> Backup:
    """Back up once every node has applied what is acknowledged now. `histories` are by address."""
    acknowledged = {address: set(history.acknowledged) for address, history in histories.items()}
    async with AsyncClient(testbed.brokers.addresses, timeout=SECONDS_MAX) as client:
        async with asyncio.timeout(SECONDS_MAX):
            stored = max(member.last_index for member in (await client.cluster()).members)
            while any(member.applied_index < stored for member in (await client.cluster()).members):  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
        await client.backup(str(directory))
    return Backup(directory, acknowledged)


async def check_restore(testbed: ClusterTestbed, backup: Backup) -> None:
    """Replace the data of every node."""
    brokers, history = testbed.brokers, testbed.history
    await testbed.in_thread(brokers.kill, *brokers.names)
    await asyncio.gather(*(testbed.in_thread(_restore, testbed, backup, name) for name in brokers.names))
    await testbed.start(*brokers.names)
    for address, task_ids in backup.acknowledged.items():
        async with AsyncClient(address, timeout=SECONDS_MAX) as client:
            found = await views_of(client.call, list(task_ids))
        history.counts["tasks found after a restore"] += len(found)
        if lost := len(task_ids) - len(found):
            history.violated(f"after a restore, {address} lacks {lost} tasks from before the backup")
    await tenants.check_idle(brokers.addresses, history)
    await tenants.check_new(brokers.addresses, history)


def continuous_backup(directory: Path) -> dict[str, dict[str, object]]:
    """Return the section of the brokers' configuration."""
    intervals = {"log_interval_seconds": LOG_INTERVAL_SECONDS, "interval_seconds": BASE_INTERVAL_SECONDS}
    return {"backup": {"directory": (directory / CONTINUOUS).as_uri(), "keep": 2, **intervals}}


def check_continuous_backup(testbed: ClusterTestbed, directory: Path) -> None:
    """Compare it with a node. Call it once the cluster has been idle, and killed."""
    history, name, restored = testbed.history, testbed.names[0], directory / "restored"
    try:
        # Unlike `tq-admin restore`, it leaves the leases and the index as they were.
        problems = offline.rebuild(
            (directory / CONTINUOUS).as_uri(), restored, offline.RestorePoint()
        ).skipped
    except offline.OfflineFailed as error:
        problems = [str(error)]
    if problems:
        history.violated(f"the continuous backup cannot be restored cleanly: {problems[0]}")
        return
    found, expected = digest(restored), digest(testbed.brokers.data_dir(name))
    history.counts["entries in the continuous backup"] = int(str(found["index"]))
    # The leader may have saved its history in the last interval before the kill.
    if found["index"] != int(str(expected["index"])) - 1:
        history.violations += differences(name, expected, "the continuous backup", found)


def _restore(testbed: ClusterTestbed, backup: Backup, name: str) -> None:
    testbed.empty(name)
    command = [program("tq-admin"), "restore", str(backup.directory), "--cluster"]
    command.append(f"--data-dir={testbed.brokers.data_dir(name)}")
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=SECONDS_MAX)
