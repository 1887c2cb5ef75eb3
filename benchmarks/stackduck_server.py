"""Compare the StackDuck server with tq through StackDuck's gRPC service, and print a Markdown table.

The servers take turns on one Redis and one PostgreSQL, which are emptied in between, and get the same clients
and jobs. PostgreSQL syncs every commit, Redis every second, and tq's own store every reply. Jobs have
priority 3, the only one that StackDuck delivers without a delay. Clients share the machine, so the table also
gives CPU time per job.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import asyncpg
import grpc
import psutil
import redis
import uvloop
from google.protobuf.message import Message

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
LONE_CALLS = 500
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


class Figure(NamedTuple):
    """One workload in one round. `value` is jobs a second, or milliseconds if `cpu_us` is None."""

    value: float
    cpu_us: float | None = None
    is_complete: bool = True


async def empty(cache: RedisServer, database: PostgresServer) -> None:
    with redis.Redis.from_url(cache.url) as client:
        client.flushall()
    connection = await asyncpg.connect(database.url)
    try:
        await connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        await connection.execute("CHECKPOINT")
    finally:
        await connection.close()


@contextmanager
def serving(name: str, stores: tuple[RedisServer, PostgresServer]) -> Iterator[Server]:
    SCRATCH.mkdir(parents=True, exist_ok=True)
    asyncio.run(empty(*stores))
    pids = [store.pid for store in stores]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=SCRATCH)))
        if name == STACKDUCK:
            server = stack.enter_context(StackDuckServer(*stores))
            yield Server(server.url, [server.pid, *pids])
            return
        if name == NATIVE:
            broker, pids = stack.enter_context(start_broker(directory)), []
        else:
            broker = stack.enter_context(start_broker_on_stores(directory, *stores))
        addresses = broker.wait_for_event("ready")["addresses"]
        assert isinstance(addresses, dict)
        yield Server(str(addresses["grpc"]), [broker.pid, *pids])


def job(job_type: str) -> pb.EnqueueJobRequest:
    # A valid delay, because StackDuck logs a line for each invalid one.
    return pb.EnqueueJobRequest(job_type=job_type, payload=PAYLOAD, priority=3, delay=30)


def dequeue_request(job_type: str) -> pb.DequeueJobRequest:
    return pb.DequeueJobRequest(queue_name=job_type, worker_id="w")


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
            request = dequeue_request(job_type)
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

    async def check_one_is_left(self, job_type: str) -> None:
        """h2load does not read the replies, so this is what shows that each of its calls took effect."""
        replies = [await self._stub.DequeueJob(dequeue_request(job_type)) for _ in range(2)]
        assert [reply.HasField("job") for reply in replies] == [True, False]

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


async def measure(server: Server, jobs: int) -> dict[str, Figure]:
    async def timed(workload: Awaitable[int]) -> Figure:
        cpu_s, began = server.cpu_seconds(), time.perf_counter()
        finished = await workload
        rate = finished / (time.perf_counter() - began)
        return Figure(rate, (server.cpu_seconds() - cpu_s) / max(finished, 1) * 1e6, finished >= jobs)

    async def call(method: str, request: Message, total: int) -> int:
        path = f"{compiled.STACKDUCK}/{method}"
        return len(compiled.call(server.address, path, request, total, in_flight=CALLERS))

    def call_alone(method: str, request: Message) -> Figure:
        path = f"{compiled.STACKDUCK}/{method}"
        return Figure(median(compiled.one_by_one(server.address, path, request, LONE_CALLS)) * 1000)

    figures = {}
    async with grpc.aio.insecure_channel(server.address) as channel:
        warm_up, load = Load(channel, CALLERS), Load(channel, jobs)
        await warm_up.enqueue("warm")
        await warm_up.dequeue("warm")
        figures["One EnqueueJob, median (h2load)"] = call_alone("EnqueueJob", job("single"))
        await Load(channel, 1).enqueue("single")
        figures["One DequeueJob, median (h2load)"] = call_alone("DequeueJob", dequeue_request("single"))
        await load.check_one_is_left("single")

        figures["EnqueueJob (Python)"] = await timed(load.enqueue("polled"))
        figures["DequeueJob and CompleteJob (Python)"] = await timed(load.dequeue("polled"))
        live = load.consume("live", while_enqueuing=True)
        figures["EnqueueJob, ConsumeJobs and CompleteJob (Python)"] = await timed(live)
        await load.enqueue("backlog")
        figures["ConsumeJobs and CompleteJob of a backlog (Python)"] = await timed(load.consume("backlog"))

        # Last, because these jobs stay running, and StackDuck reads all such jobs at each CompleteJob.
        figures["EnqueueJob (h2load)"] = await timed(call("EnqueueJob", job("many"), jobs + 1))
        figures["DequeueJob (h2load)"] = await timed(call("DequeueJob", dequeue_request("many"), jobs))
        await load.check_one_is_left("many")
    return figures


def cell(rounds: Sequence[Figure]) -> str:
    value = median([each.value for each in rounds])
    if rounds[0].cpu_us is None:
        return f"{value:.2f} ms"
    if not all(each.is_complete for each in rounds):
        return f"{value:,.0f}/s, unfinished"
    return f"{value:,.0f}/s, {median([each.cpu_us or 0 for each in rounds]):,.0f} µs"


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks.stackduck_server", description=__doc__)
    parser.add_argument("--jobs", type=int, default=5_000, help="jobs per workload (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each server (default: %(default)s)")
    options = parser.parse_args()
    if min(options.jobs, options.rounds) < 1:
        parser.error("--jobs and --rounds must be at least 1")
    columns: dict[str, list[dict[str, Figure]]] = {STACKDUCK: [], SHARED: [], NATIVE: []}
    with stop_on_signals(), RedisServer("everysec") as cache, PostgresServer() as database:
        for _ in range(options.rounds):
            for name, rounds in columns.items():
                with serving(name, (cache, database)) as server:
                    rounds.append(uvloop.run(measure(server, options.jobs)))
    print(f"Medians of {options.rounds} rounds of {options.jobs:,} jobs, with {CALLERS} calls in flight.")
    print("µs is the CPU time per job of the server and its stores.\n")
    print(f"| Workload | {' | '.join(columns)} |\n|---|--:|--:|--:|")
    for row in columns[STACKDUCK][0]:
        cells = (cell([figures[row] for figures in rounds]) for rounds in columns.values())
        print(f"| {row} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
