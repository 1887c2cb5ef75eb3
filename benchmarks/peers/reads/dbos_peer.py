"""The program as a DBOS workflow with an event. It runs in the caller's process."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from dbos import DBOS

from benchmarks.peers.reads.workload import STAGE, WAIT_S, Read, Start


@DBOS.step()
def increment(number: int) -> int:
    return number + 1


@DBOS.workflow()
def order(steps: int) -> None:
    for number in range(steps):
        increment(number)
    DBOS.set_event("stage", STAGE)
    DBOS.recv(timeout_seconds=WAIT_S)


@asynccontextmanager
async def connect() -> AsyncIterator[Start]:
    started = []

    async def start(steps: int) -> Read:
        handle = await asyncio.to_thread(DBOS.start_workflow, order, steps)
        started.append(handle)
        return lambda: asyncio.to_thread(DBOS.get_event, handle.workflow_id, "stage")

    url = os.environ["PEERS_ADDRESS"]
    DBOS(config={"name": "peers", "system_database_url": url, "enable_otlp": False, "log_level": "WARNING"})
    DBOS.launch()
    try:
        yield start
    finally:
        for handle in started:  # a waiting workflow would keep the process alive
            await asyncio.to_thread(DBOS.send, handle.workflow_id, None)
            await asyncio.to_thread(handle.get_result)
        DBOS.destroy()
