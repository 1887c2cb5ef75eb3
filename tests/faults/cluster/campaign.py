"""Inject faults under load, then let the cluster converge and verify it."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from lab.cluster import Brokers
from lab.network import Network
from tests.faults.cluster.checker import check_history
from tests.faults.cluster.clocks import Clocks
from tests.faults.cluster.convergence import check_equal
from tests.faults.cluster.faults import Fault
from tests.faults.cluster.history import History
from tests.faults.cluster.register import Register
from tests.faults.cluster.testbed import ClusterTestbed, Disks, Workers
from tests.faults.cluster.workloads import RECOVERY_SECONDS_MAX, Workloads
from tq import AsyncClient
from tq.errors import TqError

HOLD_SECONDS_MAX = 3.0
"""The longest a fault lasts after the cluster works again, or when it cannot work."""
CALM_SECONDS_MAX = 1.0
"""The longest pause between two faults."""
WORKERS = 2


class Options(NamedTuple):
    """A seed fixes the choices but not the timing.

    No fault starts after `seconds`, unless fewer than `faults_least` have run.
    """

    seed: int
    seconds: float
    faults_least: int = 1
    submitters: int = 4
    submit_pause: float = 0.02


class Stage(NamedTuple):
    """The unstarted cluster and its environment. `disks` is None without loop devices."""

    directory: Path
    brokers: Brokers
    network: Network
    clocks: Clocks
    disks: Disks | None = None


async def run(
    stage: Stage, options: Options, faults: Mapping[str, Fault], report: Callable[[str], None]
) -> History:
    """Inject shuffled rounds of all faults until time is up, then verify."""
    history, rng = History(report), random.Random(options.seed)
    register, socket = Register(history), stage.directory / "register"
    with ExitStack() as stack:
        brokers = stage.brokers
        stack.callback(brokers.close)
        await asyncio.to_thread(_start, brokers)
        async with register.open(socket), AsyncClient(brokers.addresses) as operator:
            workers = Workers(stage.directory, brokers.addresses, socket, WORKERS)
            stack.callback(workers.close)
            load = Workloads(
                brokers.addresses, history, random.Random(rng.random()), pause=options.submit_pause
            )
            testbed = ClusterTestbed(
                *(brokers, stage.network, workers, history, rng, stage.clocks, operator, load.submit_bytes),
                stage.disks,
            )
            node_addresses = [stage.network.address_of(name) for name in brokers.names]
            loading = asyncio.create_task(load.run(node_addresses, submitters=options.submitters))
            await _inject_until_done(testbed, load, faults, options)
            load.stop()
            await loading
            await _verify(testbed, register)
    return history


def _start(brokers: Brokers) -> None:
    for name in brokers.names:
        brokers.start(name)
    for name in brokers.names:
        brokers.ready(name)
    brokers.wait_for_leader()


async def _inject_until_done(
    testbed: ClusterTestbed, load: Workloads, faults: Mapping[str, Fault], options: Options
) -> None:
    end = time.monotonic() + options.seconds
    async with load.client() as client:
        for struck, name in enumerate(_rounds(list(faults), testbed.rng)):
            if struck >= options.faults_least and time.monotonic() >= end:
                return
            await testbed.pause(CALM_SECONDS_MAX)
            await _inject(name, faults[name], testbed, load, client)


def _rounds(names: list[str], rng: random.Random) -> Iterator[str]:
    """Yield the names forever, reshuffled each round."""
    while True:
        yield from rng.sample(names, len(names))


async def _inject(
    name: str, fault: Fault, testbed: ClusterTestbed, load: Workloads, client: AsyncClient
) -> None:
    history = testbed.history
    history.faults[name] += 1
    start = time.monotonic()
    async with fault(testbed) as leaves_majority:
        struck = await load.recovered(client) if leaves_majority else None
        await testbed.pause(HOLD_SECONDS_MAX)
    await testbed.revive()
    healed = await load.recovered(client)
    for recovered, when in ((struck, "during") if leaves_majority else (0.0, ""), (healed, "after")):
        if recovered is None:
            history.violated(f"no submit was acknowledged for {RECOVERY_SECONDS_MAX:.0f} s {when} {name!r}")
    found = struck if leaves_majority else healed
    if found is not None:
        history.recoveries[name].append(found)
        history.report(f"{name}: recovered in {found:.2f} s, ended after {time.monotonic() - start:.1f} s")


async def _verify(testbed: ClusterTestbed, register: Register) -> None:
    history, brokers = testbed.history, testbed.brokers
    history.report("no more faults; verifying")
    try:
        await check_history(brokers.addresses, history, register)
    except TqError as error:
        history.violated(f"verification got no reply: {error}")
    testbed.workers.close()
    await testbed.revive()
    for name in brokers.names:
        if not brokers.is_running(name):
            testbed.ended_by_itself(name)
    history.report("every task compared; comparing the nodes")
    await check_equal(brokers, history)
    for term, leaders in brokers.roles.split_terms.items():
        history.violated(f"term {term} had {len(leaders)} leaders: {', '.join(sorted(leaders))}")
    history.counts["terms with a leader"] = len(brokers.roles.leaders)
