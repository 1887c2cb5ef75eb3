"""Compare the StackDuck server with tq through StackDuck's gRPC service, and print a Markdown table.

Each server gets new stores and the same client and jobs. PostgreSQL syncs every commit, Redis every second,
and tq's own store every reply. Jobs have priority 3, the only one that StackDuck delivers without a delay.
Throughput includes the cost of the Python client, so the table also gives CPU time per job.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import grpc
import psutil
import uvloop

from benchmarks import compiled
from benchmarks.harness import SCRATCH, median
from lab.processes import start_broker, stop_on_signals
from lab.servers import PostgresServer, RedisServer
from lab.stackduck import VERSION, StackDuckServer, start_broker_on_stores
from tq.proto import stackduck_pb2 as pb
from tq.proto.stackduck_pb2_grpc import StackDuckServiceStub

STACKDUCK, SHARED, NATIVE = f"StackDuck {VERSION}", "tq on Redis and PostgreSQL", "tq on its own store"
CALLERS = 64
CALL_SECONDS_MAX = 60.0
STREAM_SECONDS_MAX = 10.0
"""How long a stream gets to deliver what is left once every job is enqueued."""
PAYLOAD = '{"text":"%s"}' % ("x" * 190)


class Server(NamedTuple):
    """`pids` are those of the server and its stores."""

    address: str
    pids: Sequence[int]

    def cpu_seconds(self) -> float:
        total = 0.0
        for pid in self.pids:
            parent = psutil.Process(pid)
            for process in (parent, *parent.children()):
                with suppress(psutil.NoSuchProcess):
                    total += sum(process.cpu_times()[:4])  # its own, and that of children that have exited
        return total


@contextmanager
def serving(name: str) -> Iterator[Server]:
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=SCRATCH)))
        if name == NATIVE:
            broker, pids = stack.enter_context(start_broker(directory)), []
        else:
            stores = stack.enter_context(RedisServer("everysec")), stack.enter_context(PostgresServer())
            pids = [store.pid for store in stores]
            if name == STACKDUCK:
                server = stack.enter_context(StackDuckServer(*stores))
                yield Server(server.url, [server.pid, *pids])
                return
            broker = stack.enter_context(start_broker_on_stores(directory, *stores))
        addresses = broker.wait_for_event("ready")["addresses"]
        assert isinstance(addresses, dict)
        yield Server(str(addresses["grpc"]), [broker.pid, *pids])


def job(job_type: str) -> pb.EnqueueJobRequest:
    # A valid delay, because StackDuck logs a line for each invalid one.
    return pb.EnqueueJobRequest(job_type=job_type, payload=PAYLOAD, priority=3, delay=30)


class Load:
    """The workloads. Each returns the number of jobs that it finished."""

    def __init__(self, channel: grpc.aio.Channel, jobs: int) -> None:
        self._stub = StackDuckServiceStub(channel)  # type: ignore[no-untyped-call]
        self._jobs = jobs

    async def enqueue(self, job_type: str) -> int:
        async def one() -> None:
            reply = await self._stub.EnqueueJob(job(job_type), timeout=CALL_SECONDS_MAX)
            assert reply.success, reply.error_message

        return await self._repeat(one)

    async def dequeue(self, job_type: str) -> int:
        async def one() -> None:
            request = pb.DequeueJobRequest(queue_name=job_type, worker_id="w")
            async with asyncio.timeout(CALL_SECONDS_MAX):
                while not (reply := await self._stub.DequeueJob(request)).HasField("job"):
                    assert reply.success, reply.error_message
            await self._complete(reply.job.id)

        return await self._repeat(one)

    async def consume(self, job_type: str, *, while_enqueuing: bool = False) -> int:
        stream = self._stub.ConsumeJobs(pb.ConsumeJobsRequest(worker_id="w", job_types=[job_type]))
        await stream.initial_metadata()
        reading, finished = asyncio.Lock(), 0

        async def one() -> None:
            nonlocal finished
            async with reading:
                message = await stream.read()
            await self._complete(message.job.id)
            finished += 1

        consuming = asyncio.create_task(self._repeat(one))
        if while_enqueuing:
            await self.enqueue(job_type)
        with suppress(TimeoutError):
            await asyncio.wait_for(consuming, STREAM_SECONDS_MAX)
        stream.cancel()
        return finished

    async def _complete(self, job_id: str) -> None:
        request = pb.CompleteJobRequest(job_id=job_id)
        assert (await self._stub.CompleteJob(request, timeout=CALL_SECONDS_MAX)).success

    async def _repeat(self, call: Callable[[], Awaitable[None]]) -> int:
        left = iter(range(self._jobs))

        async def caller() -> None:
            for _ in left:
                await call()

        await asyncio.gather(*(caller() for _ in range(CALLERS)))
        return self._jobs


async def measure(server: Server, jobs: int) -> dict[str, str]:
    async def timed(workload: Awaitable[int]) -> str:
        cpu_s, began = server.cpu_seconds(), time.perf_counter()
        finished = await workload
        rate = f"{finished / (time.perf_counter() - began):,.0f}/s"
        if finished < jobs:
            return f"{rate}, stopped after {finished:,} jobs"
        return f"{rate}, {(server.cpu_seconds() - cpu_s) / jobs * 1e6:,.0f} µs"

    cells = {}
    async with grpc.aio.insecure_channel(server.address) as channel:
        warm_up, load = Load(channel, CALLERS), Load(channel, jobs)
        await warm_up.enqueue("warm")
        await warm_up.dequeue("warm")
        cells["EnqueueJob"] = await timed(load.enqueue("polled"))
        cells["DequeueJob and CompleteJob"] = await timed(load.dequeue("polled"))
        live = load.consume("live", while_enqueuing=True)
        cells["EnqueueJob, ConsumeJobs and CompleteJob together"] = await timed(live)
        await load.enqueue("backlog")
        cells["ConsumeJobs and CompleteJob, from a backlog"] = await timed(load.consume("backlog"))

        waits = compiled.one_by_one(server.address, f"{compiled.STACKDUCK}/EnqueueJob", job("single"), 500)
        assert await Load(channel, len(waits)).dequeue("single"), "h2load does not check the replies"
        cells[f"One EnqueueJob by {compiled.NAME}, p50"] = f"{median(waits) * 1000:.2f} ms"
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks.stackduck_server", description=__doc__)
    parser.add_argument("--jobs", type=int, default=5_000, help="jobs per workload (default: %(default)s)")
    jobs = parser.parse_args().jobs
    if jobs < 1:
        parser.error("--jobs must be at least 1")
    columns = {}
    with stop_on_signals():
        for name in (STACKDUCK, SHARED, NATIVE):
            with serving(name) as server:
                columns[name] = uvloop.run(measure(server, jobs))
    print(f"{jobs:,} jobs, {CALLERS} calls in flight; µs is CPU time per job of the server and its stores.\n")
    print(f"| Workload | {' | '.join(columns)} |\n|---|---|---|---|")
    for row in columns[STACKDUCK]:
        print(f"| {row} | {' | '.join(cells[row] for cells in columns.values())} |")


if __name__ == "__main__":
    main()
