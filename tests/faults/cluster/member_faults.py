"""Membership changes under load. See `faults` for the convention."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.faults.cluster.faults import Fault
from tests.faults.cluster.testbed import ClusterTestbed
from tq.errors import OutcomeUnknown, TqError
from tq.messages import AddNode, RemoveNode, TransferLeadership

TRANSFERS = 3
CHANGE_SECONDS_MAX = 30.0
RETRY_SECONDS = 0.5


async def _change(testbed: ClusterTestbed, request: AddNode | RemoveNode) -> None:
    """Retry until accepted: the node may be disconnected, or another change may be in progress.

    A removal whose outcome was unknown may have taken effect, and its repetition is then refused.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + CHANGE_SECONDS_MAX
    may_be_removed = False
    while True:
        try:
            await testbed.operator.call(request)
        except TqError as error:
            if may_be_removed and "is not a cluster member" in error.text:
                return
            may_be_removed |= isinstance(request, RemoveNode) and isinstance(error, OutcomeUnknown)
            if loop.time() >= deadline:
                testbed.history.violated(
                    f"{request} was refused for {CHANGE_SECONDS_MAX:.0f} s: {error.text}"
                )
                return
            await asyncio.sleep(RETRY_SECONDS)
        else:
            return


@asynccontextmanager
async def leadership_transferred(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Transfer to a named node or the most up-to-date one. The request may be rejected."""
    for _ in range(TRANSFERS):
        target = testbed.rng.choice((*testbed.names, ""))
        try:
            await testbed.operator.call(TransferLeadership(target))
            testbed.history.counts["transfers of leadership"] += 1
        except TqError as error:
            testbed.history.counts[f"transfers that were not made ({error.code})"] += 1
        await testbed.pause(1)
    yield True


@asynccontextmanager
async def removed_and_added(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Remove a node, kill it, and add it again with its old data."""
    name = testbed.any_node()
    await _change(testbed, RemoveNode(name))
    await testbed.kill(name)
    yield True
    await testbed.start(name)
    await _change(testbed, AddNode(name, testbed.brokers.raft_address(name)))
    await testbed.wait_until_healthy()


@asynccontextmanager
async def replaced(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Kill and remove a node, then add an empty one with the same name."""
    name = testbed.any_node()
    await testbed.kill(name)
    await _change(testbed, RemoveNode(name))
    await testbed.in_thread(testbed.empty, name)
    await testbed.start(name)
    await _change(testbed, AddNode(name, testbed.brokers.raft_address(name)))
    yield True
    await testbed.wait_until_healthy()


MEMBER_FAULTS: dict[str, Fault] = {
    "leadership transferred": leadership_transferred,
    "node removed and added": removed_and_added,
    "node replaced": replaced,
}
