"""Process, network and clock faults.

Each is a context manager that injects the fault on entry and heals it on exit. It yields whether a quorum
remains available.
"""

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import TypeAlias

from lab.network import CLIENTS, Direction
from tests.faults.cluster.partitions import SHAPES, Shape, leaves_majority
from tests.faults.cluster.testbed import ClusterTestbed
from tq.broker.bootstrap import FORWARD_ELECTION_TIMEOUTS

Fault: TypeAlias = Callable[[ClusterTestbed], AbstractAsyncContextManager[bool]]

DEAD_SECONDS_MAX = 2.0
WORKER_PAUSE_SECONDS = 12.0
"""Long enough for the worker to lose its leases, so that it settles late."""
LEADERLESS_SECONDS = FORWARD_ELECTION_TIMEOUTS + 2.0
"""Longer than a forwarded request waits for a leader; the election timeout here is 1 s."""
FLAPS = 6
FLAP_SECONDS_MAX = 0.8
LATE_SECONDS = (0.01, 0.15)
CLOCK_STEPS = (-3600.0, -60.0, 60.0, 3600.0, 86400.0)
STROBES = 6


@asynccontextmanager
async def killed(
    testbed: ClusterTestbed, choose: Callable[[ClusterTestbed], list[str]]
) -> AsyncIterator[bool]:
    names = choose(testbed)
    await testbed.kill(*names)
    yield testbed.has_majority
    await testbed.start(*names)


@asynccontextmanager
async def paused(
    testbed: ClusterTestbed, choose: Callable[[ClusterTestbed], list[str]]
) -> AsyncIterator[bool]:
    names = choose(testbed)
    testbed.brokers.pause(*names)
    try:
        yield testbed.has_majority
    finally:
        testbed.brokers.resume(*names)


@asynccontextmanager
async def pause_and_kill(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Pause one node while another restarts, then leave those two as the quorum."""
    sleeper, victim, *others = testbed.rng.sample(testbed.names, len(testbed.names))
    testbed.brokers.pause(sleeper)
    try:
        await testbed.pause(DEAD_SECONDS_MAX)
        await testbed.kill(victim)
        await testbed.start(victim)
    finally:
        testbed.brokers.resume(sleeper)
    awake = others[: len(others) // 2]
    testbed.brokers.pause(*others[len(awake) :])
    try:
        yield testbed.has_majority
    finally:
        testbed.brokers.resume(*others[len(awake) :])


@asynccontextmanager
async def partitioned(testbed: ClusterTestbed, shape: Shape, *, resets: bool) -> AsyncIterator[bool]:
    leader = testbed.brokers.leader()
    ways = shape(testbed.names, leader, testbed.rng)
    await testbed.in_thread(partial(testbed.network.cut, ways, resets=resets))
    try:
        yield leaves_majority(testbed.names, ways, leader)
    finally:
        await testbed.in_thread(testbed.network.heal)


@asynccontextmanager
async def partitioned_and_killed(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Isolate the leader and kill one of its followers."""
    leader = testbed.leader()
    victim = testbed.rng.choice([name for name in testbed.names if name != leader])
    ways = {way for name in testbed.names if name != leader for way in ((leader, name), (name, leader))}
    await testbed.in_thread(partial(testbed.network.cut, ways, resets=False))
    try:
        await testbed.kill(victim)
        await testbed.pause(DEAD_SECONDS_MAX)
        await testbed.start(victim)
        yield leaves_majority(testbed.names, ways, leader)
    finally:
        await testbed.in_thread(testbed.network.heal)


@asynccontextmanager
async def follower_deaf(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """A follower's forwarded requests commit, but it never receives the replies."""
    leader = testbed.leader()
    deaf = testbed.rng.choice([name for name in testbed.names if name != leader])
    ways = {(name, deaf) for name in testbed.names if name != deaf}
    await testbed.in_thread(partial(testbed.network.cut, ways, resets=False))
    end = time.monotonic() + LEADERLESS_SECONDS
    try:
        yield True
        await asyncio.sleep(end - time.monotonic())
    finally:
        await testbed.in_thread(testbed.network.heal)


@asynccontextmanager
async def flapping(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """A node's links break and come back, again and again."""
    node = testbed.leader() if testbed.rng.random() < 0.5 else testbed.any_node()
    ways: set[Direction] = {
        way for name in testbed.names if name != node for way in ((node, name), (name, node))
    }
    for _ in range(FLAPS):
        resets = testbed.rng.random() < 0.5
        await testbed.in_thread(partial(testbed.network.cut, ways, resets=resets))
        await testbed.pause(FLAP_SECONDS_MAX)
        await testbed.in_thread(testbed.network.heal)
        await testbed.pause(FLAP_SECONDS_MAX)
    yield True


@asynccontextmanager
async def slow(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Delay the traffic of one node, or between all nodes."""
    node = testbed.any_node()
    others = [*testbed.names, CLIENTS]
    everywhere = testbed.rng.random() < 0.3
    ways = {(a, b) for a in others for b in others if a != b and (everywhere or node in (a, b))}
    seconds = testbed.rng.uniform(*LATE_SECONDS)
    await testbed.in_thread(testbed.network.slow, ways, seconds)
    try:
        yield True
    finally:
        await testbed.in_thread(testbed.network.heal)


@asynccontextmanager
async def clock_stepped(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """The wall clock of a node jumps, and later back."""
    name = testbed.leader() if testbed.rng.random() < 0.5 else testbed.any_node()
    testbed.clocks.step(name, testbed.rng.choice(CLOCK_STEPS))
    try:
        yield True
    finally:
        testbed.clocks.step(name, 0)


@asynccontextmanager
async def clocks_strobed(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Every clock jumps back and forth by itself."""
    try:
        for _ in range(STROBES):
            for name in testbed.names:
                testbed.clocks.step(name, testbed.rng.choice(CLOCK_STEPS))
            await testbed.pause(FLAP_SECONDS_MAX)
        yield True
    finally:
        for name in testbed.names:
            testbed.clocks.step(name, 0)


@asynccontextmanager
async def rolling_restart(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    for name in testbed.rng.sample(testbed.names, len(testbed.names)):
        code = await testbed.in_thread(testbed.brokers.stop, name)
        if code != 0:
            testbed.history.violated(f"{name} was asked to stop and ended with {code}")
        await testbed.start(name)
    yield True


@asynccontextmanager
async def worker_killed(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    number = testbed.rng.randrange(testbed.workers.count)
    await testbed.in_thread(testbed.workers.kill_and_restart, number)
    yield True


@asynccontextmanager
async def worker_asleep(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Pause a worker until its leases have expired."""
    number = testbed.rng.randrange(testbed.workers.count)
    testbed.workers.send(number, signal.SIGSTOP)
    try:
        await testbed.pause(WORKER_PAUSE_SECONDS)
        yield True
    finally:
        testbed.workers.send(number, signal.SIGCONT)


def _leader(testbed: ClusterTestbed) -> list[str]:
    return [testbed.leader()]


FAULTS: dict[str, Fault] = {
    "kill one node": partial(killed, choose=lambda testbed: [testbed.any_node()]),
    "kill the leader": partial(killed, choose=_leader),
    "kill a minority": partial(killed, choose=ClusterTestbed.minority),
    "kill a majority": partial(killed, choose=ClusterTestbed.majority),
    "kill all nodes": partial(killed, choose=lambda testbed: list(testbed.names)),
    "pause one node": partial(paused, choose=lambda testbed: [testbed.any_node()]),
    "pause the leader": partial(paused, choose=_leader),
    "pause a majority": partial(paused, choose=ClusterTestbed.majority),
    "pause, kill, change places": pause_and_kill,
    "leader cut off, another killed": partitioned_and_killed,
    **{
        f"partition: {name}, {how}": partial(partitioned, shape=shape, resets=resets)
        for name, shape in SHAPES.items()
        for how, resets in (("silent", False), ("reset", True))
    },
    "a follower deaf for long": follower_deaf,
    "flapping links": flapping,
    "slow links": slow,
    "rolling restart": rolling_restart,
    "worker killed": worker_killed,
    "clock step": clock_stepped,
    "clocks strobed": clocks_strobed,
    "worker asleep": worker_asleep,
}
"""Faults that need no privileges."""
