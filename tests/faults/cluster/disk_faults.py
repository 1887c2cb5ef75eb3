"""Disk faults: corruption, data loss, a full disk and power loss. See `faults` for the convention."""

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from lab.corruption import data_bytes
from tests.faults.cluster.faults import Fault
from tests.faults.cluster.testbed import ClusterTestbed

BLOCK_BYTES = 4096
TAIL_BYTES_MAX = 2000
HEAVY_BYTES = 24 * 1024**2
"""More than RocksDB has preallocated."""


@asynccontextmanager
async def damaged(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Corrupt a file of a stopped node. Unless that is harmless, the node must detect it and resync."""
    name, history = testbed.any_node(), testbed.history
    await testbed.kill(name)
    what = await testbed.in_thread(_damage, testbed.brokers.data_dir(name), testbed.rng)
    await testbed.start(name)
    is_rebuilt = any(
        event.get("event") == "needs_repair" for event in testbed.brokers.processes[name].events()
    )
    history.counts["damages that were noticed" if is_rebuilt else "damages that did not matter"] += 1
    history.report(f"{name}: {what}: {'it is rebuilt' if is_rebuilt else 'it started'}")
    yield True
    await testbed.wait_until_healthy()


@asynccontextmanager
async def wiped(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Restart a node with an empty disk. It must not vote until it has caught up."""
    name = testbed.any_node()
    await testbed.kill(name)
    await testbed.in_thread(testbed.empty, name)
    await testbed.start(name)
    yield True
    await testbed.wait_until_healthy()


def _damage(data: Path, rng: random.Random) -> str:
    """Corrupt one file of the store or journal, and describe how."""
    files = [
        path
        for path in sorted(data.rglob("*"))
        if path.is_file() and path.name != "LOCK" and data_bytes(path)
    ]
    path = rng.choice(files)
    what = rng.choice((_flip_bit, _zero_block, _cut_tail, _lose))(path, rng)
    return f"{path.relative_to(data)} {what}"


def _flip_bit(path: Path, rng: random.Random) -> str:
    content = bytearray(path.read_bytes())
    at = rng.randrange(data_bytes(path))
    content[at] ^= 1 << rng.randrange(8)
    path.write_bytes(content)
    return f"has a bit flipped in byte {at} of {len(content)}"


def _zero_block(path: Path, rng: random.Random) -> str:
    content = bytearray(path.read_bytes())
    at = rng.randrange(0, data_bytes(path), BLOCK_BYTES)
    size = len(content[at : at + BLOCK_BYTES])
    content[at : at + size] = bytes(size)
    path.write_bytes(content)
    return f"has zeros from byte {at} on, {size} of {len(content)}"


def _cut_tail(path: Path, rng: random.Random) -> str:
    size = data_bytes(path)
    left = max(0, size - rng.randint(1, TAIL_BYTES_MAX))
    with path.open("r+b") as file:
        file.truncate(left)
    return f"ends at byte {left} of {size}"


def _lose(path: Path, rng: random.Random) -> str:
    del rng
    path.unlink()
    return "is gone"


@asynccontextmanager
async def disk_full(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Fill a node's disk under load. It may exit, but must not ignore a failed write."""
    disks, brokers = testbed.disks, testbed.brokers
    assert disks is not None
    name = testbed.leader() if testbed.rng.random() < 0.5 else testbed.any_node()
    testbed.roomless.add(brokers.processes[name])
    await testbed.in_thread(disks.fill, name)
    try:
        await testbed.submit_bytes(HEAVY_BYTES)
        yield True
    finally:
        await testbed.in_thread(disks.free, name)
        if await testbed.in_thread(testbed.has_given_up, name):
            testbed.ended_by_itself(name)
            await testbed.start(name)
    await testbed.wait_until_healthy()  # it may be resyncing


@asynccontextmanager
async def power_cut(
    testbed: ClusterTestbed, choose: Callable[[ClusterTestbed], list[str]]
) -> AsyncIterator[bool]:
    """Discard the unsynced writes of several nodes at once."""
    disks, brokers = testbed.disks, testbed.brokers
    assert disks is not None
    names = choose(testbed)
    brokers.pause(*names)
    for name in names:
        await testbed.in_thread(disks.snapshot, name)
    await testbed.kill(*names)
    for name in names:
        await testbed.in_thread(disks.lose_power, name)
    testbed.history.counts["disks that lost their power"] += len(names)
    yield testbed.has_majority
    await testbed.start(*names)


FILE_FAULTS: dict[str, Fault] = {"damaged file": damaged, "wiped disk": wiped}
"""Faults that need no privileges."""

DISK_FAULTS: dict[str, Fault] = {
    "disk full": disk_full,
    "power cut: one node": partial(power_cut, choose=lambda testbed: [testbed.any_node()]),
    "power cut: the leader": partial(power_cut, choose=lambda testbed: [testbed.leader()]),
    "power cut: a majority": partial(power_cut, choose=ClusterTestbed.majority),
    "power cut: all nodes": partial(power_cut, choose=lambda testbed: list(testbed.names)),
}
