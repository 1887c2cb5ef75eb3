"""The median time of a send, and of a new client that sends once, on a healthy cluster of three nodes.

The leader is listed first, and no worker runs. Node needs `make typescript`.
"""

import asyncio
import json
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from benchmarks.deployment import deployed
from benchmarks.harness import ROOT
from benchmarks.unbatched import call_times_s
from tq import AsyncClient, Client

CALLS = 30
TITLES = tuple(
    f"{call} on three nodes, {kind}, p50 in µs"
    for kind in ("blocking", "async", "Node")
    for call in ("a send", "a new client and its send")
)
PROGRAM = Path(__file__).with_suffix(".mjs")
SDK = ROOT / "packaging" / "typescript" / "dist" / "index.mjs"


@contextmanager
def sampling() -> Iterator[Callable[[], list[float]]]:
    with deployed(3) as deployment, _node(deployment.addresses) as time_node:

        def sample() -> list[float]:
            addresses = deployment.addresses
            times_s = (*_time_blocking(addresses), *asyncio.run(_time_async(addresses)), *time_node())
            return [1e6 * median(each) for each in times_s]

        yield sample


def _time_blocking(addresses: str) -> list[list[float]]:
    def connect() -> None:
        with Client(addresses) as new:
            new.submit_task("noop")

    with Client(addresses) as client:
        return [call_times_s(call, CALLS, 0) for call in (lambda: client.submit_task("noop"), connect)]


async def _time_async(addresses: str) -> list[list[float]]:
    async def connect() -> None:
        async with AsyncClient(addresses) as new:
            await new.submit_task("noop")

    async def time_s(call: Callable[[], Awaitable[object]]) -> float:
        started_s = time.perf_counter()
        await call()
        return time.perf_counter() - started_s

    async with AsyncClient(addresses) as client:
        calls = (lambda: client.submit_task("noop"), connect)
        return [[await time_s(call) for _ in range(CALLS)] for call in calls]


@contextmanager
def _node(addresses: str) -> Iterator[Callable[[], list[list[float]]]]:
    """One process takes all samples, so that its compiler stays warm. The end of its input stops it."""
    command = ["node", str(PROGRAM), str(SDK), addresses, str(CALLS)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:

        def time_calls() -> list[list[float]]:
            assert node.stdout is not None
            print(file=node.stdin, flush=True)
            times_s: list[list[float]] = json.loads(node.stdout.readline())
            return times_s

        yield time_calls
