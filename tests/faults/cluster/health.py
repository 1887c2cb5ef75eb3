"""Compares what a node's health says with what a write to that node does."""

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException

from lab.network import NodeAddress
from tests.faults.cluster.api_submits import by_rest
from tests.faults.cluster.history import History
from tq.model import ids
from tq.model.task import TaskSpec

QUEUE = "health"
ASK_SECONDS = 2.0
SAMPLE_SECONDS = 0.5
UNREPORTED_SECONDS_MAX = 7.0
"""Longer than the silence after which a peer is missing, and shorter than a node waits for a leader."""
NO_REPLY = "no reply"


def problems_of(node: NodeAddress) -> list[str]:
    """Return what the node's health lists, or NO_REPLY."""
    try:
        with closing(HTTPConnection(node.advertised_host, node.rest_port, ASK_SECONDS)) as connection:
            connection.request("GET", "/api/v1/health")
            with connection.getresponse() as response:
                health = json.load(response)
    except OSError, HTTPException, json.JSONDecodeError:
        return [NO_REPLY]
    return [] if health.get("status") == "healthy" else health.get("problems") or [str(health)]


async def watch(node: NodeAddress, history: History, stop: asyncio.Event) -> None:
    """Until stopped, write to the node. It must not stay healthy throughout a write that is stuck."""
    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(2) as threads:
        while not stop.is_set():
            task = TaskSpec(ids.new_id(), "probe", b"", queue=QUEUE)
            write = loop.run_in_executor(threads, by_rest, node, "", task)
            began, is_reported = time.monotonic(), False
            while not (await asyncio.wait([write], timeout=SAMPLE_SECONDS))[0]:
                waited = time.monotonic() - began
                is_reported |= bool(await loop.run_in_executor(threads, problems_of, node))
                if waited > UNREPORTED_SECONDS_MAX and not is_reported and not write.done():
                    history.violated(f"{node.client_address} was healthy while a write waited {waited:.0f} s")
                    is_reported = True
            history.counts["stuck writes that health explained"] += is_reported
            await asyncio.sleep(SAMPLE_SECONDS)
