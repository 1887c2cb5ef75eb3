"""Writes every kind of state that the last release can store. `record` runs it on that release's code."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tests.integration.compatibility import frameworks, surface
from tests.integration.compatibility.application import Shop
from tests.integration.compatibility.broker import RECORDED_AT_MS, read_contents, serving
from tests.support.release import LAST_RELEASE
from tq import AsyncClient, Cause, RetryPolicy, State, messages
from tq.broker.machine.commands import COMMAND_CODES
from tq.broker.machine.machine import Machine
from tq.clock import ManualClock
from tq.task import EndedTask, FlowSpec, TaskSpec

DIRECTORIES = ("stopped", "crashed", "backup", "interrupted", "application")
MINUTE_MS, HOUR_MS = 60_000, 3_600_000
BACKLOG = 2_500
"""More dependents and members than two log entries handle."""


def named_id(queue: str, name: str) -> bytes:
    return f"{queue}-{name}".encode().ljust(16, b".")


async def write_tasks(client: AsyncClient, queue: str) -> None:
    """Leave a task in every state."""
    task_id = partial(named_id, queue)

    async def submit(name: str, task_type: str = "idle", **options: Any) -> None:
        spec = TaskSpec(task_id(name), task_type, b"\x00\xff" + name.encode(), queue, **options)
        await client.call(messages.Submit((spec,)))

    async def run(name: str, cause: Cause | None, **options: Any) -> None:
        await submit(name, "run", **options)
        (task,) = (await client.call(messages.Claim(1))).tasks
        if cause is None:
            await client.call(messages.Extend(((task.task_id, task.token, HOUR_MS),)))
            return
        outcome = {"result": b"\xffresult"} if cause is Cause.DONE else {"error": "ValueError: refusé"}
        await client.call(messages.Settle((messages.SettleItem(task.task_id, task.token, cause, **outcome),)))

    await client.call(messages.Register(task_id("left"), f"{queue}-left", (queue,), ("run",), 1))
    await client.call(messages.SetCapacity(0))
    await run("completed", Cause.DONE, metadata={"tenant": "a"})
    await run("dead", Cause.ERROR, max_retries=0)
    await run("retrying", Cause.ERROR, retry=RetryPolicy(base_ms=HOUR_MS, cap_ms=HOUR_MS))
    await client.drain_worker(f"{queue}-left")
    await client.call(messages.Deregister())
    await client.call(messages.Register(task_id("busy"), f"{queue}-busy", (queue,), ("run",), 0))
    await run("running", None)
    await submit("pending", priority=200, unique_key=f"{queue}-key", metadata={"tenant": "b"})
    await submit(
        "scheduled", schedule_at_ms=RECORDED_AT_MS + HOUR_MS, expires_at_ms=RECORDED_AT_MS + 9 * HOUR_MS
    )
    await submit("blocked", dependencies=(task_id("pending"),))
    await submit("expired", expires_at_ms=1)
    for name in ("cancelled", "requeued", "deleted"):
        await submit(name)
        await client.call(messages.Cancel(task_id(name)))
    await client.call(messages.Retry(task_id("requeued"), 7))
    await client.call(messages.ForgetMany((task_id("deleted"),)))
    await client.call(
        messages.Import((EndedTask(task_id("imported"), "idle", State.COMPLETED, b"in", b"out"),))
    )
    await submit("ttl", result_ttl_ms=HOUR_MS, delay_ms=HOUR_MS)
    await client.call(messages.UpdateTask(task_id("ttl"), priority=3))
    await run("short-lived", Cause.DONE, result_ttl_ms=HOUR_MS)
    await client.pause_queue(queue, "upgrade")


async def write_flow_control(client: AsyncClient, name: str) -> None:
    """Leave held, throttled and debounced keys, overrides, and a weighted session that prefetches."""
    queue, task_id = f"{name}-flow", partial(named_id, name)
    flows = {
        "held": FlowSpec(concurrency=1, concurrency_key=name, is_ordered=True),
        "rate": FlowSpec(rate_count=1, rate_period_ms=HOUR_MS, rate_key=name, fair_key="tenant"),
        "plain": None,
    }
    specs = [
        TaskSpec(task_id(f"{kind}{number}"), "limited", b"", queue, flow=flow)
        for kind, flow in flows.items()
        for number in (1, 2)
    ]
    debounced = FlowSpec(debounce_ms=HOUR_MS, debounce_key=name, debounce_max_wait_ms=2 * HOUR_MS)
    await client.call(
        messages.Submit((*specs, TaskSpec(task_id("debounced"), "idle", b"", queue, flow=debounced)))
    )
    await client.call(
        messages.Register(task_id("weighted"), queue, (queue,), ("limited",), 2, queue_weights=((queue, 3),))
    )
    await client.call(messages.Prefetch(1))
    await client.set_limit(queue=f"{name}-capped", concurrency=9)
    await client.set_limit(task_type=f"{name}-capped", rate="5/m")
    await client.set_limit(name=f"{name}-shared", concurrency=4)


async def write_keys(client: AsyncClient, name: str) -> None:
    key = f"{name}-fields"
    await client.kv.put(key, b"\xffplain")
    await client.kv.put(key, b"sealed", field="sealed", seal=True, ttl="1d")
    await client.kv.put(key, b"removed", field="removed")
    await client.kv.delete(key, field="removed")
    await client.kv.put(f"{name}-expiring", b"expires before the second start", ttl="1s")
    for number in range(40):
        await client.kv.put(f"{name}-deleted", b"", field=str(number))
    await client.kv.delete(f"{name}-deleted")


async def write_schedules(client: AsyncClient, name: str) -> None:
    queue, session_id = f"{name}-schedules", named_id(name, "declares")

    def spec(suffix: str, **timing: Any) -> messages.ScheduleSpec:
        return messages.ScheduleSpec(
            f"{name}-{suffix}", TaskSpec(bytes(16), "run", b"payload", queue), **timing
        )

    nightly = spec("nightly", cron="0 3 * * *", tz="Europe/Paris", overlap="skip", expires_ms=HOUR_MS)
    for each in (nightly, spec("fired", every_ms=MINUTE_MS, missed="all"), spec("deleted", every_ms=HOUR_MS)):
        await client.call(messages.SetSchedule(each))
    await client.call(messages.TriggerSchedule(nightly.name, named_id(name, "triggered")))
    await client.schedules.pause(nightly.name)
    await client.schedules.delete(f"{name}-deleted")
    declared = spec("declared", every_ms=24 * HOUR_MS), spec("retired", every_ms=24 * HOUR_MS)
    queues = ("one-schedules", "two-schedules")
    await client.call(messages.Register(session_id, queue, queues, ("run",), 0))
    for specs in (declared, declared[:1]):
        await client.call(messages.DeclareSchedules(session_id, 1, specs))


async def write_directories() -> None:
    """Write DIRECTORIES, and check that their logs use every command.

    `stopped`, `backup` and `crashed` have the same contents. `crashed` is what a power failure leaves: the
    state named `one` is in its store, and `two` only in its journal.
    """
    used, apply = set(), Machine.apply

    def note_commands(machine: Machine, index: int, now_ms: int, commands: Any) -> Any:
        used.update(map(type, commands))
        return apply(machine, index, now_ms, commands)

    with (
        patch.object(Machine, "apply", note_commands),
        patch("tq.broker.engine.backend.RETENTION_INTERVAL_SECONDS", 0.2),
    ):
        await write_twice(Path("stopped"), Path("crashed"))
        await write_application(Path("application"))
        await write_interrupted(Path("interrupted"))
    assert used == COMMAND_CODES.keys(), COMMAND_CODES.keys() - used


async def write_twice(stopped: Path, crashed: Path) -> None:
    for name, now_ms in (("one", RECORDED_AT_MS - 2 * MINUTE_MS), ("two", RECORDED_AT_MS)):
        clock = ManualClock(now_ms - 3_000)
        async with serving(stopped, clock) as at, AsyncExitStack() as stack:
            for write in (write_tasks, write_flow_control, write_keys, write_schedules):
                client = await stack.enter_async_context(AsyncClient(at["tcp"]))  # one session each
                await write(client, name)
            await client.submit_task("unused", queue=f"{name}-unused")
            await client.purge(status="pending", queue=f"{name}-unused")
            with Shop(at["tcp"], clock) as shop:
                await asyncio.to_thread(shop.start_work, name)
            await client.submit_task("delayed", queue=name, delay="1s")
            clock.advance(3_000)
            await asyncio.sleep(2)  # for the leader's periodic jobs
            if name == "two":
                shutil.copytree(stopped / "journal", crashed / "journal")
                await client.backup(str(Path.cwd() / "backup"))
                surface.save(LAST_RELEASE, "contents", await read_contents(client))
        if name == "one":
            shutil.copytree(stopped, crashed, ignore=shutil.ignore_patterns("journal"))


async def write_application(directory: Path) -> None:
    """Write what the Celery and Django integrations store."""
    async with serving(directory / "data", ManualClock(RECORDED_AT_MS)) as at:
        await frameworks.run("write", directory, at["tcp"])


async def write_interrupted(directory: Path) -> None:
    """Stop a broker while it starts a large group and cancels a task with many dependents."""
    root, group = named_id("one", "root"), named_id("one", "group")
    dependents = [
        TaskSpec(named_id("dependent", str(number)), "dependent", dependencies=(root,))
        for number in range(BACKLOG)
    ]
    nodes = [messages.WorkflowNode(TaskSpec(group, "tq.group", queue="tq.workflows"), role=2)] + [
        messages.WorkflowNode(TaskSpec(named_id("member", str(number)), "member"), parent_id=group)
        for number in range(BACKLOG)
    ]
    with patch("tq.broker.engine.ticker.Ticker.reschedule"):
        async with serving(directory, ManualClock(RECORDED_AT_MS)) as at, AsyncClient(at["tcp"]) as client:
            await client.call(messages.Submit((TaskSpec(root, "root"),)))
            for start in range(0, BACKLOG, 500):
                await client.call(messages.Submit(tuple(dependents[start : start + 500])))
            for offset in range(0, len(nodes), 1000):
                part = tuple(nodes[offset : offset + 1000])
                await client.call(messages.SubmitWorkflow(group, part, offset, len(nodes)))
            await client.call(messages.Cancel(root))
            for task_type in ("dependent", "member"):
                assert (await client.list_tasks(task_type=task_type, status="blocked")).total, task_type
