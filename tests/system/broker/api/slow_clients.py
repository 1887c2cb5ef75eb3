"""Measure how many idle or slow connections affect other clients and the broker's memory.

    python -m tests.system.broker.api.slow_clients [tcp|rest|grpc ...] [--connections 10000]

Starts a broker for each API and times requests, half of them on new connections, with and without the slow
clients. The slow clients run in a separate process, so they share CPUs with the measuring client but not its
event loop. Their writes are spread evenly over each second.
"""

import argparse
import asyncio
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import grpc
import uvloop

from lab.processes import Process
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S
from tq import AsyncClient
from tq.proto import taskqueue_pb2 as pb

MEASURE_S = 10.0
"""Length of one measurement. Longer than any server's handshake timeout."""
LOAD_S_MAX = 120.0
"""The load process exits after this long even if its parent was killed."""
CONNECT_BATCH = 200
DRIPS_PER_SECOND = 100
"""In each round, one in a hundred slow clients sends a byte."""
FILES_SPARE = 500
SLOW = {
    "tcp": b"\0\0\0\x40\x10",
    "rest": b"GET /api/v1/stats HTTP/1.1\r\nHost: x\r\nX: ",
    "grpc": b"PRI * HTTP/2.0\r\n\r\n",
}
"""The start of a request, which slow clients send at one byte per second."""
IDLE_PREFACE = {"grpc": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))}
"""Sent by idle clients on connect. The HTTP/2 preface keeps them open past the handshake timeout."""
RETRY_S = 0.05
"""Delay before the measuring client retries a refused connection. Counted in its latency."""


class SlowClients:
    """Half of the connections are idle; the rest send one byte per second."""

    def __init__(self, api: str, address: str) -> None:
        self._host, _, port = address.rpartition(":")
        self._port = int(port)
        self._request = SLOW[api]
        self._preface = IDLE_PREFACE.get(api, b"")
        self._writers: list[asyncio.StreamWriter] = []
        self._turn = 0

    async def dial(self, count: int) -> None:
        """Open `count` more connections. Refused ones are not retried."""
        for first in range(0, count, CONNECT_BATCH):
            dials = (self._dial() for _ in range(min(CONNECT_BATCH, count - first)))
            await asyncio.gather(*dials)

    async def _dial(self) -> None:
        with suppress(OSError):
            _, writer = await asyncio.open_connection(self._host, self._port)
            if len(self._writers) % 2:
                writer.write(self._preface)
            self._writers.append(writer)

    def drip(self) -> None:
        """Send one byte on each slow connection that is due in this round."""
        second, part = divmod(self._turn, DRIPS_PER_SECOND)
        self._turn += 1
        byte = self._request[second % len(self._request) :][:1]
        for writer in self._writers[2 * part :: 2 * DRIPS_PER_SECOND]:
            if not writer.is_closing():
                writer.write(byte)

    def close(self) -> None:
        for writer in self._writers:
            writer.transport.abort()


@asynccontextmanager
async def slow_clients(api: str, address: str, count: int) -> AsyncIterator[SlowClients]:
    """Keep `count` idle and slow connections open for the duration of the block."""
    clients = SlowClients(api, address)

    async def drip() -> None:
        while True:
            clients.drip()
            await asyncio.sleep(1 / DRIPS_PER_SECOND)

    await clients.dial(count)
    dripping = asyncio.ensure_future(drip())
    try:
        yield clients
    finally:
        dripping.cancel()
        clients.close()


async def hold_connections(api: str, address: str, count: int) -> None:
    """Print a line once connected, then hold the connections for at most LOAD_S_MAX."""
    async with slow_clients(api, address, count):
        print("connected", flush=True)
        await asyncio.sleep(LOAD_S_MAX)


@contextmanager
def slow_client_process(api: str, address: str, count: int) -> Iterator[None]:
    """Run the slow clients in a subprocess for the duration of the block."""
    command = [
        sys.executable,
        "-m",
        "tests.system.broker.api.slow_clients",
        api,
        "--at",
        address,
        "--connections",
        str(count),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline(), "the slow clients did not start"
        try:
            yield
        finally:
            process.kill()


async def call_tcp(address: str, *, times: int) -> None:
    async with AsyncClient(address) as client:
        for _ in range(times):
            await client.stats()


async def call_rest(address: str, *, times: int) -> None:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        for _ in range(times):
            writer.write(b"GET /api/v1/stats HTTP/1.1\r\nHost: honest\r\n\r\n")
            head = await reader.readuntil(b"\r\n\r\n")
            if b" 503 " in head.split(b"\r\n")[0]:
                raise ConnectionRefusedError("the server is at capacity")
            assert b" 200 " in head.split(b"\r\n")[0], head
            length = next(line for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:"))
            await reader.readexactly(int(length.partition(b":")[2]))
    finally:
        writer.close()


async def call_grpc(address: str, *, times: int) -> None:
    own = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(address, options=own) as channel:
        call = channel.unary_unary("/taskqueue.v1.TaskQueue/GetStats")
        for _ in range(times):
            await call(pb.GetStatsRequest().SerializeToString(), wait_for_ready=True, timeout=DEADLINE_S)


CALLERS: dict[str, Callable[..., Awaitable[None]]] = {"tcp": call_tcp, "rest": call_rest, "grpc": call_grpc}
"""Per API, a function that sends `times` requests on a new connection and raises if one fails."""


def address_of(broker: Process, api: str) -> str:
    addresses = broker.wait_for_event("ready")["addresses"]
    assert isinstance(addresses, dict)
    return str(addresses[api])


def memory_mb(broker: Process) -> float:
    lines = Path(f"/proc/{broker.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith("VmRSS:"))


def allow_files(count: int) -> int:
    """Raise the open file limit for `count` connections. Return how many the limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = count + FILES_SPARE
    if soft < wanted:
        soft = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return min(count, soft - FILES_SPARE)


class Latency(NamedTuple):
    """Time to connect and send two requests, and the number of refused connections."""

    p99_ms: float
    longest_ms: float
    refusals: int


def _latency(api: str, address: str) -> Latency:
    return uvloop.run(_sample_latency(api, address))


async def _sample_latency(api: str, address: str) -> Latency:
    samples, refusals = [], 0
    end = time.perf_counter() + MEASURE_S
    while (start := time.perf_counter()) < end:
        refusals += await call_with_retries(api, address)
        samples.append((time.perf_counter() - start) * 1000)
    samples.sort()
    return Latency(samples[len(samples) * 99 // 100], samples[-1], refusals)


async def call_with_retries(api: str, address: str) -> int:
    """Retry until a connection is served. Return the number of refusals."""
    refusals = 0
    while not await _try_call(api, address):
        refusals += 1
        await asyncio.sleep(RETRY_S)
    return refusals


async def _try_call(api: str, address: str) -> bool:
    try:
        await CALLERS[api](address, times=2)
    except OSError, EOFError:
        return False
    return True


def measure(api: str, count: int) -> str:
    with tempfile.TemporaryDirectory() as directory, start_broker(Path(directory)) as broker:
        address = address_of(broker, api)
        _latency(api, address)
        before, before_mb = _latency(api, address), memory_mb(broker)
        with slow_client_process(api, address, count):
            loaded, loaded_mb = _latency(api, address), memory_mb(broker)
    return (
        f"{api}: {count:,} connections; p99 of a new connection with two requests {before.p99_ms:.1f} ms, "
        f"under load {loaded.p99_ms:.1f} ms ({loaded.p99_ms / before.p99_ms:.1f} x), "
        f"longest {before.longest_ms:.1f} and {loaded.longest_ms:.1f} ms, "
        f"refused {loaded.refusals}; memory +{loaded_mb - before_mb:.0f} MB"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests.system.broker.api.slow_clients", description=__doc__)
    parser.add_argument("apis", nargs="*", metavar="API", help="tcp, rest or grpc (default: all)")
    parser.add_argument("--connections", type=int, default=10_000)
    parser.add_argument("--at", metavar="ADDRESS", help="run only the slow clients, against this broker")
    arguments = parser.parse_args()
    count = allow_files(arguments.connections)
    for api in arguments.apis or CALLERS:
        if arguments.at:
            uvloop.run(hold_connections(api, arguments.at, count))
        else:
            print(measure(api, count), flush=True)


if __name__ == "__main__":
    main()
