"""Check that all nodes hold the same data once the cluster is idle."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from lab.cluster import Brokers
from tests.faults.cluster.history import History
from tq.client.aio.connection import ClientConnection
from tq.errors import TqError
from tq.messages import Cluster, GetCluster

STILL_SECONDS = 1.0
"""The time without an applied entry that counts as idle. Writes reach the store within 20 ms."""
STILL_SECONDS_MAX = 60.0
POLL_SECONDS = 0.1
CALL_SECONDS = 5.0
DIGEST_SECONDS_MAX = 120.0


async def check_equal(brokers: Brokers, history: History) -> None:
    """Wait until all nodes have applied the same index, kill them, and compare their tables."""
    for is_last_try in (False, True):
        if not await _wait_until_idle(brokers):
            history.violated(f"the nodes did not come to stand at one entry: {await _applied(brokers)}")
            return
        await asyncio.to_thread(brokers.kill, *brokers.names)
        digests = {name: await asyncio.to_thread(digest, brokers.data_dir(name)) for name in brokers.names}
        if is_last_try or len({found.get("index") for found in digests.values()}) == 1:
            break
        # The leader saves its history a few seconds after the last task, and that entry met the kill.
        for step in (brokers.start, brokers.ready):
            for name in brokers.names:
                await asyncio.to_thread(step, name)
    first, *others = brokers.names
    for name in others:
        history.violations += differences(first, digests[first], name, digests[name])
    history.counts["entries at the end"] = int(str(digests[first].get("index", 0)))


def digest(data_dir: Path) -> dict[str, object]:
    """What `tq.broker.offline digest` says of a node that is not running."""
    command = [sys.executable, "-m", "tq.broker.offline", "digest", str(data_dir)]
    done = subprocess.run(command, capture_output=True, timeout=DIGEST_SECONDS_MAX, check=False)
    lines = done.stdout.splitlines()
    found: dict[str, object] = json.loads(lines[-1]) if lines else {"text": done.stderr.decode()}
    return found


def differences(one: str, a: Mapping[str, object], other: str, b: Mapping[str, object]) -> list[str]:
    """One sentence for each way in which two digests differ."""
    for name, found in ((one, a), (other, b)):
        if found.get("event") != "digested":
            return [f"the data of {name} cannot be read: {found}"]
    if a["index"] != b["index"]:
        return [f"{one} ends with entry {a['index']}, {other} with {b['index']}"]
    tables_a, tables_b = a["tables"], b["tables"]
    assert isinstance(tables_a, dict)
    assert isinstance(tables_b, dict)
    return [
        f"table {table} of {one} and {other} differ at entry {a['index']}"
        for table in tables_a | tables_b
        if tables_a.get(table) != tables_b.get(table)
    ]


async def _wait_until_idle(brokers: Brokers) -> bool:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + STILL_SECONDS_MAX
    before, since = {0}, loop.time()
    while loop.time() < deadline:
        now = await _applied(brokers)
        if now != before or len(now) != 1:
            before, since = now, loop.time()
        elif loop.time() - since >= STILL_SECONDS:
            return True
        await asyncio.sleep(POLL_SECONDS)
    return False


async def _applied(brokers: Brokers) -> set[int]:
    """Each node's applied index, or -1 if it does not reply."""
    return set(await asyncio.gather(*(_applied_by(brokers.address(name)) for name in brokers.names)))


async def _applied_by(address: str) -> int:
    try:
        link = await ClientConnection.open(address, timeout_s=CALL_SECONDS)
        try:
            view = await link.request(GetCluster(), asyncio.get_running_loop().time() + CALL_SECONDS)
        finally:
            link.close()
    except TqError:
        return -1
    assert isinstance(view, Cluster), view
    return next(member.applied_index for member in view.members if member.is_self)
