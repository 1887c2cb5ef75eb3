"""Measure how a flood of distinct invalid API keys affects a client with a valid key.

    python -m tests.system.broker.auth.flood [tcp|rest|grpc ...] [--attackers 64]

Starts a broker for each API, times valid requests with and without the flood, and reports the rate of invalid
keys. The flood runs in one separate process that shares CPUs with the broker.
"""

import argparse
import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import count, repeat
from pathlib import Path
from typing import NamedTuple

import grpc
import uvloop

from tests.integration.broker.auth.keyring import hash_of
from tests.support.brokers import start_broker
from tests.system.broker.api.slow_clients import address_of
from tq import AsyncClient
from tq.errors import TqError

RIGHT = "honest-key"
COST = 12
"""The default of `tq-admin hash-key`. One check takes a large fraction of a second."""
REQUESTS = 2_000
ATTACK_S_MAX = 120.0


Keys = Iterable[str]
OnReply = Callable[[float], None]


async def call_tcp(address: str, keys: Keys, on_reply: OnReply) -> None:
    """Open a connection per key, because the hello carries it, and send ten requests on each."""
    for key in keys:
        async with AsyncClient(address, api_key=key, timeout=10) as client:
            for _ in range(10):
                start = time.perf_counter()
                await client.stats()
                on_reply(start)


async def call_rest(address: str, keys: Keys, on_reply: OnReply) -> None:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        for key in keys:
            start = time.perf_counter()
            head = f"GET /api/v1/stats HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {key}\r\n\r\n"
            writer.write(head.encode())
            answer = (await reader.readuntil(b"\r\n\r\n")).lower()
            await reader.readexactly(int(answer.partition(b"content-length: ")[2].partition(b"\r")[0]))
            on_reply(start)
    finally:
        writer.close()


async def call_grpc(address: str, keys: Keys, on_reply: OnReply) -> None:
    async with grpc.aio.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        call = channel.unary_unary("/taskqueue.v1.TaskQueue/GetStats")
        for key in keys:
            start = time.perf_counter()
            with suppress(grpc.aio.AioRpcError):
                await call(b"", metadata=(("authorization", f"Bearer {key}"),))
            on_reply(start)


CALLERS: dict[str, Callable[[str, Keys, OnReply], Awaitable[None]]] = {
    "tcp": call_tcp,
    "rest": call_rest,
    "grpc": call_grpc,
}
"""Per API, a function that sends requests with each key and reports their start times."""


class Latency(NamedTuple):
    p50_ms: float
    p99_ms: float


async def sample_latency(api: str, address: str) -> Latency:
    times: list[float] = []
    await CALLERS[api](
        address, repeat(RIGHT, REQUESTS), lambda start: times.append(time.perf_counter() - start)
    )
    times.sort()
    return Latency(times[len(times) // 2] * 1000, times[len(times) * 99 // 100] * 1000)


async def attack(api: str, address: str, attackers: int) -> None:
    """Send invalid keys for at most ATTACK_S_MAX, printing a running count of replies."""
    numbers, answered = count(), count(1)

    def wrong_keys() -> Iterator[str]:
        for number in numbers:
            yield f"wrong-{number}"
            print(next(answered), flush=True)

    async def attacker() -> None:
        keys = wrong_keys()
        while True:
            with suppress(TqError, OSError, EOFError):
                await CALLERS[api](address, keys, lambda _: None)

    with suppress(TimeoutError):
        async with asyncio.timeout(ATTACK_S_MAX):
            await asyncio.gather(*(attacker() for _ in range(attackers)))


@contextmanager
def flooded(api: str, address: str, attackers: int) -> Iterator[subprocess.Popen[str]]:
    """Run the flood in a subprocess for the duration of the block."""
    command = [
        sys.executable,
        "-m",
        "tests.system.broker.auth.flood",
        api,
        "--attack",
        address,
        "--attackers",
        str(attackers),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        try:
            yield process
        finally:
            process.kill()


def measure(api: str, attackers: int) -> str:
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "tq.yaml")
        key = (
            f"{{name: valid, key_hash: '{hash_of(RIGHT, COST)}', permissions: [admin], "
            "rate_limit_per_second: null}"
        )
        config.write_text(f"auth: {{enabled: true, api_keys: [{key}]}}\n")
        with start_broker(Path(directory), "--config", str(config)) as broker:
            address = address_of(broker, api)
            uvloop.run(sample_latency(api, address))
            before = uvloop.run(sample_latency(api, address))
            start = time.perf_counter()
            with flooded(api, address, attackers) as process:
                loaded = uvloop.run(sample_latency(api, address))
                seconds = time.perf_counter() - start
                process.kill()
                assert process.stdout is not None
                lines = process.stdout.read().split()
    rate = int(lines[-1]) / seconds if lines else 0
    return (
        f"{api}: valid requests p50 {before.p50_ms:.2f}, p99 {before.p99_ms:.2f} ms; "
        f"with {attackers} clients sending {rate:,.0f} invalid keys/s "
        f"p50 {loaded.p50_ms:.2f}, p99 {loaded.p99_ms:.2f} ms "
        f"({loaded.p99_ms / before.p99_ms:.1f} x)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests.system.broker.auth.flood", description=__doc__)
    parser.add_argument("apis", nargs="*", metavar="API", help="tcp, rest or grpc (default: all)")
    parser.add_argument("--attackers", type=int, default=64)
    parser.add_argument("--attack", metavar="ADDRESS", help="run only the flood, against this broker")
    arguments = parser.parse_args()
    for api in arguments.apis or CALLERS:
        if arguments.attack:
            uvloop.run(attack(api, arguments.attack, arguments.attackers))
        else:
            print(measure(api, arguments.attackers), flush=True)


if __name__ == "__main__":
    main()
