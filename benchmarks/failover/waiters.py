"""One process of `elections`: `waiters.py COUNT TASK...` lets COUNT clients wait for each task in turn.

It imports only `tq`, so that it runs on any release.
"""

import asyncio
import json
import os
import sys

import uvloop

from tq import AsyncClient
from tq.client.tls import client_context
from tq.host import raise_file_limit

TIMEOUT_S = 120


async def run(count: int, task_ids: list[str]) -> None:
    raise_file_limit(1024 + 3 * count)
    env = os.environ
    tls = client_context(env["TQ_TLS_CA"])
    clients = [
        AsyncClient(env["TQ_BROKER_ADDR"], api_key=env["TQ_API_KEY"], tls=tls, timeout=TIMEOUT_S)
        for _ in range(count)
    ]
    for client in clients:
        await client.get_task(task_ids[0])
    for task_id in task_ids:
        waits = asyncio.gather(*(client.wait_for_tasks([task_id]) for client in clients))
        await asyncio.gather(*(client.get_task(task_id) for client in clients))
        print(json.dumps({"event": f"waiting {task_id}"}), flush=True)
        await waits
        print(json.dumps({"event": f"done {task_id}"}), flush=True)
    await asyncio.gather(*(client.close() for client in clients))


if __name__ == "__main__":
    uvloop.run(run(int(sys.argv[1]), sys.argv[2:]))
