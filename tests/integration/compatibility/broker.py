"""An in-process broker on a stopped clock. Runs on the release and on this tree alike."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx

from tq import AsyncClient, messages
from tq.broker.lifecycle import Fatal
from tq.broker.node import Node
from tq.clock import ManualClock
from tq.config import load_broker
from tq.messages.workflows import FAILED, STEP

RECORDED_AT_MS = 1_790_000_000_000
"""The time in the recorded data. On a real clock, retention would delete its finished tasks."""
NAMESPACE = "team"
"""From 0.3.0, it holds the same state as `default`, except for that of the applications."""
KV_KEYS = tuple(f"{queue}-{name}" for queue in ("one", "two") for name in ("fields", "deleted"))


def named_id(queue: str, name: str) -> bytes:
    return f"{queue}-{name}".encode().ljust(16, b".")


@asynccontextmanager
async def serving(
    data_dir: Path,
    clock: ManualClock,
    *,
    rest: bool = False,
    backup: Path | None = None,
    webhook_url: str = "",
) -> AsyncIterator[dict[str, str]]:
    """Run a broker and yield its addresses. backup: the directory of its continuous backup."""
    ports = {"port": 0, "rest-port": 0 if rest else "null", "grpc-port": "null"}
    config = load_broker(flags={"host": "127.0.0.1", "data-dir": data_dir, **ports})
    # The grace period is in real time, and the recorded workers must keep their leases on a slow machine.
    config = replace(config, broker=replace(config.broker, session_grace_seconds=300))
    if backup is not None:
        section = replace(config.backup, directory=backup.absolute().as_uri(), log_interval_seconds=0.5)
        config = replace(config, backup=section)
    if webhook_url:
        config = replace(config, alerts=replace(config.alerts, webhook_url=webhook_url))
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


def address_of(addresses: dict[str, str], namespace: str) -> str:
    return f"tq://{addresses['tcp']}/{namespace}"


async def read_contents(addresses: dict[str, str]) -> dict[str, set[str]]:
    """Every stored field that a request can read, as a description. Names start with their kind."""
    async with AsyncClient(addresses["tcp"]) as client:
        namespaces = (await client.call(messages.ListNamespaces())).namespaces
    contents = {f"namespace/{each.name}": _facts("", each._replace(workers=0)) for each in namespaces}
    for namespace in namespaces:
        suffix = "" if namespace.name == "default" else f"@{namespace.name}"
        async with AsyncClient(address_of(addresses, namespace.name)) as client:
            found = await _read_namespace(client) | await _read_history(client)
        contents |= {name + suffix: facts for name, facts in found.items()}
    return contents


async def _read_history(client: AsyncClient) -> dict[str, set[str]]:
    contents = {}
    for minutes in (5, 24 * 60, 7 * 24 * 60):  # one for each length of step
        series = await client.call(messages.GetSeries(minutes))
        counts = {
            name: sum(max(0, each) for each in getattr(series, name)) for name in ("completed", "failed")
        }
        contents[f"series/{minutes}"] = _facts(".deploys", series.deploys) | _facts(".counts", counts)
    for timings in (await client.call(messages.GetTimings())).types:
        contents[f"timings/{timings.task_type}"] = _facts("", timings)
    for release in (await client.call(messages.ListReleases())).releases:
        contents[f"release/{release.release}"] = _facts("", release)
    return contents


async def _read_stream(client: AsyncClient, task_id: bytes) -> tuple[messages.StreamPage, ...]:
    pages, after = [], 0
    while (page := await client.call(messages.ReadStream(task_id, after))).item_count:
        pages.append(page)
        after += page.item_count
    return tuple(pages)


async def _read_steps(client: AsyncClient, task_id: bytes) -> messages.StepPage:
    """List a task's steps, with the saved exceptions that only a replay gets."""
    page = await client.call(messages.ListSteps(task_id))
    if not any(step.kind == STEP and step.state == FAILED for step in page.steps):
        return page
    replay = await client.call(messages.ListSteps(task_id, for_replay=True))
    saved = {step[:3]: step.value for step in replay.steps if step.kind == STEP and step.state == FAILED}
    return page._replace(
        steps=tuple(step._replace(value=saved.get(step[:3], step.value)) for step in page.steps)
    )


async def _read_namespace(client: AsyncClient) -> dict[str, set[str]]:
    contents = {}
    for listed in (await client.call(messages.ListTasks(limit=1000))).tasks:
        task = await client.call(messages.GetTask(listed.task_id, with_payload=True))
        facts = _facts("", task._replace(state_reason=""))
        steps = await _read_steps(client, task.task_id)
        tree = await client.call(messages.GetWorkflow(task.task_id))
        if steps.total or tree.parent_id or len(tree.nodes) > 1:
            nodes = tuple(node._replace(state_reason="") for node in tree.nodes)
            facts |= _facts(".steps", steps) | _facts(".tree", tree._replace(nodes=nodes))
        if task.task_type not in ("tq.chain", "tq.group"):
            facts |= _facts(".stream", await _read_stream(client, task.task_id))
        if steps.total or len(task.attempts) > 1:
            facts |= _facts(".timeline", await client.call(messages.GetTimeline(task.task_id)))
        is_named = task.task_id.startswith((b"one-", b"two-"))
        contents[f"task/{task.task_id.decode() if is_named else task.task_id.hex()}"] = facts
    stats = await client.stats()
    contents.update(
        {f"queue/{queue.queue}": _facts("", queue._replace(unserved=())) for queue in stats.queues}
    )
    contents["totals"] = _facts("", stats._replace(queues=(), worker_count=0, held_workers=(), alerts=()))
    limits = await client.limits()
    for item in (await client.call(messages.KvGet(KV_KEYS))).items:
        contents[f"kv/{item.key}/{item.field}"] = _facts("", item)
    for override in limits.overrides:
        of_key = f"/{override.key}" if override.key else ""
        contents[f"override/{override.scope}/{override.name}{of_key}"] = _facts("", override)
    for key in limits.keys:
        key = key._replace(last_error="", last_task_id=None)  # only in the memory of the node that saw it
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
