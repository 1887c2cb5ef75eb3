"""Faults that a running node must notice and report. See `faults` for the convention."""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from lab.corruption import corrupt_table, largest_table
from tests.faults.cluster.clocks import CLOUD_SECONDS, HUNG_SECONDS
from tests.faults.cluster.faults import Fault
from tests.faults.cluster.health import NO_REPLY, UNREPORTED_SECONDS_MAX, problems_of
from tests.faults.cluster.testbed import POLL_SECONDS, ClusterTestbed
from tq import AsyncClient
from tq.errors import TqError

REPORT_SECONDS_MAX = 30.0
LIMP_SECONDS = (0.3, 0.65)
WARM_UP_SECONDS = 1.0
BACKUP_SECONDS_MAX = 120.0
"""The client waits this long for a node that a corrupt table has stopped."""
DAY_SECONDS = 86_400.0


async def _expect(testbed: ClusterTestbed, what: str, holds: Callable[[], object]) -> None:
    end = time.monotonic() + REPORT_SECONDS_MAX
    while not await testbed.in_thread(holds):
        if time.monotonic() > end:
            testbed.history.violated(f"after {REPORT_SECONDS_MAX:.0f} s, it is not so that {what}")
            return
        await asyncio.sleep(POLL_SECONDS)


async def _expect_problem(testbed: ClusterTestbed, name: str, *texts: str) -> None:
    """The node's health must have one of these texts."""

    def is_reported() -> bool:
        return any(text in each for each in problems_of(testbed.network.address_of(name)) for text in texts)

    await _expect(testbed, f"the health of {name} says {' or '.join(texts)}", is_reported)
    testbed.history.counts["problems that health named"] += 1


async def expect_healthy(testbed: ClusterTestbed) -> None:
    for name in testbed.names:
        node = testbed.network.address_of(name)
        await _expect(
            testbed, f"{name} is healthy: {problems_of(node)}", lambda node=node: not problems_of(node)
        )


@asynccontextmanager
async def hung(testbed: ClusterTestbed, choose: Callable[[ClusterTestbed], list[str]]) -> AsyncIterator[bool]:
    """Syncs do not return. A node that waits for one on its event loop replies to nothing."""
    names = choose(testbed)
    if testbed.rng.random() < 0.7:
        for name in names:
            testbed.clocks.delay_syncs(name, CLOUD_SECONDS)
        await asyncio.sleep(WARM_UP_SECONDS)
    for name in names:
        testbed.clocks.delay_syncs(name, HUNG_SECONDS)
    try:
        leaves_majority = 2 * len(names) < len(testbed.names)
        yield leaves_majority
        if not leaves_majority:
            await asyncio.sleep(UNREPORTED_SECONDS_MAX)
        for name in testbed.names:
            texts = ("this node's disk", NO_REPLY) if name in names else names
            await _expect_problem(testbed, name, *texts)
    finally:
        for name in names:
            testbed.clocks.delay_syncs(name, 0)


@asynccontextmanager
async def limping_leader(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """The leader's syncs are slow, but too fast for the followers to begin an election."""
    name = testbed.leader()
    testbed.clocks.delay_syncs(name, testbed.rng.choice(LIMP_SECONDS))
    try:
        yield True
        await _expect_problem(testbed, name, "this node's disk")
        await _expect(testbed, f"{name} has handed over", lambda: testbed.brokers.leader() not in ("", name))
    finally:
        testbed.clocks.delay_syncs(name, 0)


@asynccontextmanager
async def clock_jumped(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Every clock is a day ahead for a moment, so no node has a peer to correct it."""
    for name in testbed.names:
        testbed.clocks.step(name, DAY_SECONDS)
    try:
        yield True
        for name in testbed.names:
            await _expect_problem(testbed, name, "clock has jumped")
    finally:
        for name in testbed.names:
            testbed.clocks.step(name, 0)


@asynccontextmanager
async def corrupted(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Change a byte in a table of a running node. Its next backup must find that, if nothing else does."""
    brokers, name = testbed.brokers, testbed.leader() if testbed.rng.random() < 0.5 else testbed.any_node()
    await testbed.wait_until_healthy()
    process = brokers.processes[name]

    def repairs() -> int:
        return sum(event.get("event") == "needs_repair" for event in process.events())

    repairs_before = repairs()
    if (table := await _back_up(testbed, name)) is not None:
        with suppress(FileNotFoundError):  # a compaction has replaced it
            corrupt_table(table)
    yield True
    if await _back_up(testbed, name) is None:
        await _expect(
            testbed, f"{name} resyncs", lambda: repairs() > repairs_before or not process.is_running
        )
        testbed.history.counts["corrupt tables that a running node found"] += 1
    elif table is not None and table.exists() and repairs() == repairs_before:
        testbed.history.violated(f"{name} took a backup with the corrupt table {table.name}")
    if not process.is_running:  # it needed the row to apply an entry, or to compact the table
        await testbed.start(name)
    await testbed.wait_until_healthy()


async def _back_up(testbed: ClusterTestbed, name: str) -> Path | None:
    """Have the node take a backup, and delete that. If it succeeds, return the node's largest table."""
    directory = testbed.brokers.home(name) / "backup"
    try:
        async with AsyncClient(testbed.brokers.address(name)) as client:
            await client.backup(str(directory), call_timeout=BACKUP_SECONDS_MAX)
        return testbed.brokers.data_dir(name) / largest_table(directory)
    except TqError:
        return None
    finally:
        await testbed.in_thread(partial(shutil.rmtree, directory, ignore_errors=True))


HEALTH_FAULTS: dict[str, Fault] = {
    "hung disk: one node": partial(hung, choose=lambda testbed: [testbed.any_node()]),
    "hung disk: the leader": partial(hung, choose=lambda testbed: [testbed.leader()]),
    "hung disk: a majority": partial(hung, choose=ClusterTestbed.majority),
    "limping leader": limping_leader,
    "every clock jumps": clock_jumped,
    "corrupt table while running": corrupted,
}
"""Faults that need no privileges."""
