"""Inject faults under load, then let the cluster converge and verify it."""

import asyncio
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

from lab.cluster import Brokers
from lab.network import Network
from tests.faults.cluster import health, tenants
from tests.faults.cluster.checker import check_history
from tests.faults.cluster.clocks import Clocks
from tests.faults.cluster.convergence import check_equal
from tests.faults.cluster.faults import Fault
from tests.faults.cluster.health_faults import expect_healthy
from tests.faults.cluster.history import History
from tests.faults.cluster.log_faults import OUTRUN, outrun
from tests.faults.cluster.register import Register
from tests.faults.cluster.restore import Backup, back_up, check_continuous_backup, check_restore
from tests.faults.cluster.tenants import BUSY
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


class _Tenant(NamedTuple):
    """A namespace that has load and workers, and is judged by itself."""

    address: str
    history: History
    register: Register
    workers: Workers
    load: Workloads


async def run(
    stage: Stage, options: Options, faults: Mapping[str, Fault], report: Callable[[str], None]
) -> History:
    """Inject shuffled rounds of all faults until time is up, then verify."""
    history, rng, brokers = History(report), random.Random(options.seed), stage.brokers
    async with AsyncExitStack() as stack:
        stack.callback(brokers.close)
        await asyncio.to_thread(brokers.form)
        await tenants.create(brokers.addresses)
        operator = await stack.enter_async_context(AsyncClient(brokers.addresses))

        async def serve(name: str, address: str, history: History, count: int, load: Workloads) -> _Tenant:
            register, socket = Register(history), stage.directory / f"{name}.s"
            await stack.enter_async_context(register.open(socket))
            (stage.directory / name).mkdir()
            workers = Workers(stage.directory / name, address, socket, count)
            stack.callback(workers.close)
            return _Tenant(address, history, register, workers, load)

        shared, pause = tenants.SharedIds(), options.submit_pause
        load = Workloads(
            brokers.addresses, history, random.Random(rng.random()), pause=pause, new_id=shared.new
        )
        default = await serve("default", brokers.addresses, history, WORKERS, load)
        address, own = (
            tenants.url_of(brokers.addresses, BUSY),
            History(lambda text: report(f"{BUSY}: {text}")),
        )
        twin = Workloads(
            address, own, random.Random(f"{BUSY} {options.seed}"), pause=pause, new_id=shared.reuse
        )
        busy = await serve(BUSY, address, own, 1, twin)
        testbed = ClusterTestbed(
            *(
                brokers,
                stage.network,
                default.workers,
                history,
                rng,
                stage.clocks,
                operator,
                load.submit_bytes,
            ),
            stage.disks,
        )
        backup = await _strike(stage, options, faults, testbed, (default, busy))
        await _verify(testbed, (default, busy), backup)
        history.include(busy.history, BUSY)
    return history


async def _strike(
    stage: Stage,
    options: Options,
    faults: Mapping[str, Fault],
    testbed: ClusterTestbed,
    served: tuple[_Tenant, _Tenant],
) -> Backup:
    """Inject the faults and take a backup, all under load."""
    (default, busy), stop = served, asyncio.Event()
    node_addresses = [stage.network.address_of(name) for name in testbed.names]
    async with asyncio.TaskGroup() as group:
        group.create_task(default.load.run(node_addresses, submitters=options.submitters))
        group.create_task(busy.load.run(node_addresses, submitters=1, namespace=BUSY))
        group.create_task(tenants.Churn(default.address, default.history).run(stop))
        for node in node_addresses:
            group.create_task(health.watch(node, default.history, stop))
        await _inject_until_done(testbed, default.load, faults, options)
        backup = await back_up(
            testbed, stage.directory / "backup", {each.address: each.history for each in served}
        )
        stop.set()
        for tenant in served:
            tenant.load.stop()
    return backup


async def _inject_until_done(
    testbed: ClusterTestbed, load: Workloads, faults: Mapping[str, Fault], options: Options
) -> None:
    end = time.monotonic() + options.seconds
    async with load.client() as client:
        for struck, name in enumerate(_rounds(list(faults), testbed.rng)):
            if struck >= options.faults_least and time.monotonic() >= end:
                break
            await testbed.pause(CALM_SECONDS_MAX)
            await _inject(name, faults[name], testbed, load, client)
        if OUTRUN not in testbed.history.faults:  # every run must show that the log is trimmed
            await _inject(OUTRUN, outrun, testbed, load, client)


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


async def _verify(testbed: ClusterTestbed, served: Sequence[_Tenant], backup: Backup) -> None:
    history, brokers = testbed.history, testbed.brokers
    history.report("no more faults; verifying")
    try:
        for tenant in served:
            await check_history(tenant.address, tenant.history, tenant.register)
        await tenants.check_idle(brokers.addresses, history)
    except TqError as error:
        history.violated(f"verification got no reply: {error}")
    for tenant in served:
        tenant.workers.close()
    await testbed.revive()
    for name in brokers.names:
        if not brokers.is_running(name):
            testbed.ended_by_itself(name)
    await expect_healthy(testbed)
    history.report("every task compared; comparing the nodes")
    await check_equal(brokers, history)
    await testbed.in_thread(check_continuous_backup, testbed, backup.directory.parent)
    for term, leaders in brokers.roles.split_terms.items():
        history.violated(f"term {term} had {len(leaders)} leaders: {', '.join(sorted(leaders))}")
    history.counts["terms with a leader"] = len(brokers.roles.leaders)
    history.report("restoring the backup")
    await check_restore(testbed, backup)
