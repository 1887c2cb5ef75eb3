"""Connects a fleet to a leader, and measures the leader's CPU time per task and the rate of completions."""

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import uvloop

from benchmarks.deployment import Deployment, deployed
from benchmarks.fleet.connections import Connection, RestSender, TcpSender, Worker
from benchmarks.fleet.pacer import Pacer
from benchmarks.harness import in_turns
from benchmarks.unbatched import WAIT_S, Load, cpu_ns_of, median_load

SENDERS = 200
WORKERS = 50
WARM_UP_S = 0.2


class Traffic(NamedTuple):
    """What the senders do. Workers always use TCP."""

    title: str
    uses_rest: bool = False
    reads_results: bool = False
    is_secured: bool = False


REST_WITH_RESULTS = Traffic("REST, waiting for each result", uses_rest=True, reads_results=True)
TRAFFIC = (
    Traffic("TCP, no result read"),
    Traffic("TCP, waiting for each result", reads_results=True),
    Traffic("TCP with TLS and an API key, waiting for each result", reads_results=True, is_secured=True),
    Traffic("REST, no result read", uses_rest=True),
    REST_WITH_RESULTS,
)


def measure_all(nodes: int, rounds: int, seconds: float) -> dict[Traffic, Load]:
    """Return the medians of each kind of traffic. The kinds take turns, on brokers that stay up."""
    api_key = secrets.token_hex(16)
    loads = defaultdict(list)
    with (
        deployed(nodes) as plain,
        deployed(nodes, {api_key: {"name": "fleet", "permissions": ["admin"]}}) as secured,
    ):
        for traffic in in_turns(TRAFFIC, rounds):
            deployment, key = (secured, api_key) if traffic.is_secured else (plain, "")
            loads[traffic].append(uvloop.run(measure(deployment, traffic, seconds, key)))
    return {traffic: median_load(loads[traffic]) for traffic in TRAFFIC}


async def measure(deployment: Deployment, traffic: Traffic, seconds: float, api_key: str = "") -> Load:
    """Measure for `seconds` after a warm-up, and leave no task unfinished."""
    pacer = Pacer(SENDERS)
    with ExitStack() as stack:
        async with asyncio.timeout(seconds + WAIT_S), asyncio.TaskGroup() as group:
            watching = group.create_task(pacer.raise_on_failure())
            await _connect_fleet(stack, deployment, traffic, pacer, api_key)
            await pacer.run(WARM_UP_S)
            load = await _observe(pacer, deployment.leader.pid, seconds)
            watching.cancel()
    return load


async def _connect_fleet(
    stack: ExitStack, deployment: Deployment, traffic: Traffic, pacer: Pacer, api_key: str
) -> None:
    loop = asyncio.get_running_loop()
    tls = deployment.tls_context()

    async def connect(factory: Callable[[], Connection], address: tuple[str, int]) -> None:
        transport, connection = await loop.create_connection(factory, *address, ssl=tls)
        stack.callback(transport.abort)
        await connection.ready.wait()

    tcp = deployment.tcp_address()
    rest = deployment.rest_address()
    for number in range(WORKERS):
        await connect(partial(Worker, pacer, api_key, number), tcp)
    for _ in range(SENDERS):
        if traffic.uses_rest:
            await connect(partial(RestSender, pacer, reads_results=traffic.reads_results), rest)
        else:
            await connect(partial(TcpSender, pacer, api_key, reads_results=traffic.reads_results), tcp)


async def _observe(pacer: Pacer, leader_pid: int, seconds: float) -> Load:
    """Measure from idle to idle. Tasks complete in waves, which a fixed window would cut at random."""
    cpu_before_ns = cpu_ns_of(leader_pid)
    started_s = time.perf_counter()
    tasks = await pacer.run(seconds)
    cpu_us = (cpu_ns_of(leader_pid) - cpu_before_ns) / 1000
    return Load(cpu_us / tasks, tasks / (time.perf_counter() - started_s))
