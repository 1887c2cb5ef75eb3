"""Temporal's client and worker. They share a process, because an eager start requires that."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from uuid import uuid4

from temporalio import activity
from temporalio.client import Client
from temporalio.worker import Worker

from benchmarks.peers.durable.temporal_workflows import Counter, Steps
from benchmarks.peers.durable.workloads import Ask, Caller, increment

QUEUE = "peers"


@asynccontextmanager
async def connect() -> AsyncIterator[Caller]:
    client = await Client.connect(os.environ["PEERS_ADDRESS"])
    start = partial(client.start_workflow, task_queue=QUEUE, request_eager_start=True)

    async def run_steps(number: int) -> int:
        handle = await start(Steps.run, number, id=str(uuid4()))
        return int(await handle.result())

    async def start_counter(messages: int) -> Ask:
        handle = await start(Counter.run, messages, id=str(uuid4()))
        return partial(handle.execute_update, Counter.add)

    async with Worker(
        client, task_queue=QUEUE, workflows=[Steps, Counter], activities=[activity.defn(increment)]
    ):
        yield Caller(run_steps, start_counter)
