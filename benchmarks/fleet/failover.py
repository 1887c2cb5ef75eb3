"""Time the last worker's return after a failover under load, against the last release.

Each worker holds a task that never ends. The leader of three nodes is killed. The workers and the senders
then enter the next leader's listen queue in a random order, and each sender submits without a pause. The
sides take turns, each time with a new cluster.
"""

import argparse
import asyncio
import socket
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import uvloop

from benchmarks.cluster_lab import PAYLOAD, cluster_lab
from benchmarks.fleet.connections import TASK_TYPE, Connection, TcpConnection
from benchmarks.fleet.pacer import Pacer
from benchmarks.harness import ROOT, SCRATCH, in_turns, median
from benchmarks.release import LAST_RELEASE, RELEASES
from benchmarks.release.side import extract
from lab.cluster import Brokers
from lab.processes import stop_on_signals
from tq import Client
from tq.host import raise_file_limit
from tq.model import ids
from tq.model.limits import HEARTBEAT_MS_MAX
from tq.model.parsing import parse_address
from tq.model.task import DEFAULT_QUEUE
from tq.protocol.operations import FrameType

SENDERS = 850
WORKERS = 100
WAIT_S = 120
ELECTION_MS = 2_000
"""Twice the default, so that pausing the leader causes no election."""


class Return(NamedTuple):
    """How long the last worker took, and how many had lost their task."""

    seconds: float
    lost: int


class BusySender(TcpConnection):
    """Submits its next task as soon as the last one is acknowledged."""

    def _on_frame(self, kind: int, fields: list[Any]) -> None:
        self._request(FrameType.SUBMIT_TASK, [(ids.new_id(), TASK_TYPE, PAYLOAD)])


class Holder(TcpConnection):
    """A worker with one slot. It is ready once it has got a task, or has registered with its `leases`."""

    def __init__(self, pacer: Pacer, session_id: bytes, leases: Sequence[object] = ()) -> None:
        super().__init__(pacer, "worker", "")
        self.session_id = session_id
        self.leases = leases
        self.lost = 0

    def _on_frame(self, kind: int, fields: list[Any]) -> None:
        if kind == FrameType.WELCOME:
            session = (self.session_id, self.session_id.hex(), [DEFAULT_QUEUE], [TASK_TYPE], 1)
            self._request(FrameType.REGISTER, *session, self.leases, HEARTBEAT_MS_MAX)
        elif kind == FrameType.DELIVER and not self.leases:
            self.leases = [delivery[:2] for delivery in fields[0]]
            self.ready.set()
        elif kind == FrameType.ACK and self.leases:
            self.lost = len(fields[1])
            self.ready.set()


async def measure(brokers: Brokers) -> Return:
    with Client(brokers.addresses) as client, ExitStack() as stack:
        for _ in range(WORKERS):
            client.submit_task(TASK_TYPE, PAYLOAD)
        pacer = Pacer(0)
        workers = [Holder(pacer, ids.new_id()) for _ in range(WORKERS)]
        await _connect_together(stack, brokers, pacer, workers)
        brokers.kill(brokers.wait_for_leader())
        client.submit_task(TASK_TYPE, PAYLOAD)  # waits for the next leader

        pacer = Pacer(0)
        workers = [Holder(pacer, each.session_id, each.leases) for each in workers]
        fleet = [*workers, *(BusySender(pacer, "client", "") for _ in range(SENDERS))]
        Random(1).shuffle(fleet)
        seconds = await _connect_together(stack, brokers, pacer, fleet)
    return Return(seconds, sum(worker.lost for worker in workers))


async def _connect_together(
    stack: ExitStack, brokers: Brokers, pacer: Pacer, fleet: Sequence[Connection]
) -> float:
    """Return the seconds until every worker is ready. The leader pauses while its listen queue fills."""
    leader = brokers.wait_for_leader()
    address = parse_address(brokers.address(leader))

    async def attach(member: Connection, sock: socket.socket) -> None:
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: member, sock=sock)
        stack.callback(transport.abort)

    brokers.pause(leader)
    sockets = [socket.create_connection((address.host, address.port), WAIT_S) for _ in fleet]
    await asyncio.gather(*map(attach, fleet, sockets))
    brokers.resume(leader)
    began = time.perf_counter()
    async with asyncio.timeout(WAIT_S), asyncio.TaskGroup() as group:
        watching = group.create_task(pacer.raise_on_failure())
        await asyncio.gather(*(each.ready.wait() for each in fleet if isinstance(each, Holder)))
        watching.cancel()
    return time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet.failover", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="rounds per side (default: %(default)s)")
    rounds = parser.parse_args().rounds
    if rounds < 1:
        parser.error("--rounds must be at least 1")
    raise_file_limit(2 * (SENDERS + WORKERS))
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with stop_on_signals(), tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        extract(RELEASES[LAST_RELEASE], Path(directory))
        trees = {LAST_RELEASE: directory, "this tree": str(ROOT)}
        seconds: dict[str, list[float]] = {side: [] for side in trees}
        for side in in_turns(list(trees), rounds):
            env = {"PYTHONPATH": trees[side], "PYTHONDONTWRITEBYTECODE": ""}
            with cluster_lab(env=env, sections={"raft": {"election_timeout_ms": ELECTION_MS}}) as cluster:
                result = uvloop.run(measure(cluster.brokers))
            seconds[side].append(result.seconds)
            print(f"{side}: {result.seconds:.2f} s, {result.lost} tasks lost", flush=True)
    old, new = map(median, seconds.values())
    print(f"medians: {old:.2f} s for {LAST_RELEASE}, {new:.2f} s for this tree, ratio {new / old:.2f}")


if __name__ == "__main__":
    main()
