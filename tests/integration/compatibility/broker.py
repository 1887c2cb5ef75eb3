"""An in-process broker on a stopped clock. Runs on the release and on this tree alike."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx

from tq import AsyncClient, messages
from tq.broker.lifecycle import Fatal
from tq.broker.node import Node
from tq.clock import ManualClock
from tq.config import load_broker

RECORDED_AT_MS = 1_790_000_000_000
"""The time in the recorded data. On a real clock, retention would delete its finished tasks."""
KV_KEYS = tuple(f"{queue}-{name}" for queue in ("one", "two") for name in ("fields", "deleted"))


@asynccontextmanager
async def serving(data_dir: Path, clock: ManualClock, *, rest: bool = False) -> AsyncIterator[dict[str, str]]:
    """Run a broker and yield its addresses."""
    ports = {"port": 0, "rest-port": 0 if rest else "null", "grpc-port": "null"}
    config = load_broker(flags={"host": "127.0.0.1", "data-dir": data_dir, **ports})
    node = Node(config, clock, Fatal(), tls=None)
    addresses = await node.start()
    try:
        yield addresses
    finally:
        await node.stop(asyncio.Event())


async def read_openapi(data_dir: Path) -> Any:
    async with (
        serving(data_dir, ManualClock(RECORDED_AT_MS), rest=True) as addresses,
        httpx.AsyncClient(trust_env=False, timeout=60) as http,
    ):
        return (await http.get(f"http://{addresses['rest']}/openapi.json")).json()


async def read_contents(client: AsyncClient) -> dict[str, set[str]]:
    """Every stored field that a request can read, as a surface description."""
    contents = {}
    for listed in (await client.call(messages.ListTasks(limit=1000))).tasks:
        task = await client.call(messages.GetTask(listed.task_id, with_payload=True))
        facts = _facts("", task._replace(state_reason=""))
        steps = await client.call(messages.ListSteps(task.task_id))
        tree = await client.call(messages.GetWorkflow(task.task_id))
        if steps.total or tree.parent_id or len(tree.nodes) > 1:
            nodes = tuple(node._replace(state_reason="") for node in tree.nodes)
            facts |= _facts(".steps", steps) | _facts(".tree", tree._replace(nodes=nodes))
        is_named = task.task_id.startswith((b"one-", b"two-"))
        contents[f"task/{task.task_id.decode() if is_named else task.task_id.hex()}"] = facts
    stats = await client.stats()
    contents.update(
        {f"queue/{queue.queue}": _facts("", queue._replace(unserved=())) for queue in stats.queues}
    )
    contents["totals"] = _facts("", stats._replace(queues=(), worker_count=0))
    limits = await client.limits()
    for item in (await client.call(messages.KvGet(KV_KEYS))).items:
        contents[f"kv/{item.key}/{item.field}"] = _facts("", item)
    for override in limits.overrides:
        contents[f"override/{override.scope}/{override.name}"] = _facts("", override)
    for key in limits.keys:
        contents[f"limit/{key.role}/{key.name}/{key.key}"] = _facts("", key)
    for schedule in (await client.call(messages.ListSchedules())).schedules:
        contents[f"schedule/{schedule.name}"] = _facts("", schedule)
    return contents


def _facts(path: str, value: Any) -> set[str]:
    if isinstance(value, tuple):
        names = getattr(value, "_fields", range(len(value)))
        return set().union(*(_facts(f"{path}.{name}", each) for name, each in zip(names, value, strict=True)))
    text = json.dumps(
        value, default=lambda raw: raw.decode("latin-1") if isinstance(raw, bytes) else dict(raw)
    )
    return {f"{path[1:]}={text}".replace(" ", "_")}
