"""A follower that needs a snapshot. See `faults` for the convention."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from lab.processes import Process, ProcessFailed, wait_until
from tests.faults.cluster.faults import Fault
from tests.faults.cluster.tenants import BUSY, url_of
from tests.faults.cluster.testbed import POLL_SECONDS, WHOLE_SECONDS_MAX, ClusterTestbed
from tq import AsyncClient
from tq.broker.replication.journal.cache import TRAILING_BYTES, TRIM_BYTES_MIN
from tq.errors import TqError

VALUE = bytes(1024**2)
WRITES_MAX = (TRAILING_BYTES + 2 * TRIM_BYTES_MIN) // len(VALUE)
WRITES_PER_CHECK = 8
TRIM_SECONDS_MAX = 180.0


@asynccontextmanager
async def outrun(testbed: ClusterTestbed) -> AsyncIterator[bool]:
    """Kill a follower, and write to one namespace until the others have trimmed the log past it."""
    leader, history = testbed.leader(), testbed.history
    name = testbed.rng.choice([name for name in testbed.names if name != leader])
    await testbed.kill(name)
    try:
        async with asyncio.timeout(TRIM_SECONDS_MAX):
            await _write_until_trimmed(testbed, name)
    except TimeoutError:
        history.violated(f"the log was not trimmed within {TRIM_SECONDS_MAX:.0f} s")
    await testbed.start(name)
    yield True
    process = testbed.brokers.processes[name]
    try:
        await testbed.in_thread(_wait_for_install, process)
        history.counts["snapshots installed after the log was trimmed"] += 1
    except ProcessFailed as error:
        history.violated(f"{name} did not install a snapshot: {error}")
    await testbed.wait_until_healthy()


async def _write_until_trimmed(testbed: ClusterTestbed, absent: str) -> None:
    others, missed, writes = set(testbed.names) - {absent}, None, 0
    async with AsyncClient(url_of(testbed.brokers.addresses, BUSY)) as client:
        while True:
            with suppress(TqError):
                if writes < WRITES_MAX:
                    await client.kv.put("ballast", VALUE)
                    writes += 1
                    if writes % WRITES_PER_CHECK:
                        continue
                else:
                    await asyncio.sleep(POLL_SECONDS)
                members = (await testbed.operator.cluster()).members
                missed = missed or max(member.last_index for member in members)
                if {member.node_id for member in members if member.first_index > missed + 1} >= others:
                    return


def _wait_for_install(process: Process) -> None:
    def has_restarted() -> bool:
        events = [line.get("event") for line in process.events()]
        return "installing_snapshot" in events and "ready" in events[events.index("installing_snapshot") :]

    wait_until(has_restarted, WHOLE_SECONDS_MAX, what=process.log_tail, every=POLL_SECONDS)


OUTRUN = "a follower behind the log"
LOG_FAULTS: dict[str, Fault] = {OUTRUN: outrun}
