"""Writes the records of held workers that need time to pass, and a store that has been rewritten."""

from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import patch

from tests.integration.compatibility.broker import RECORDED_AT_MS, named_id, serving
from tests.support.waiting import async_wait_until
from tq import AsyncClient, Cause, RetryPolicy, messages
from tq.broker import erasure
from tq.broker.engine.handlers.hold_policy import POLICY
from tq.broker.storage.data_dir import STORE_NAME
from tq.clock import ManualClock
from tq.model.limits import HEARTBEAT_MS_MAX
from tq.model.task import TaskSpec

HOLDS, ERASED = "holds", "erased"
SUSPECT, BLOCKED = "suspect", "blocked"
"""The queues of a worker whose hold has run out, and of a held one with more retries than it may skip."""


async def write_holds(directory: Path) -> None:
    clock = ManualClock(RECORDED_AT_MS - POLICY.evidence_ms - POLICY.probe_ms_min)
    async with AsyncExitStack() as clients, serving(directory, clock) as at:

        async def register(queue: str, role: str, slots: int) -> AsyncClient:
            client = await clients.enter_async_context(AsyncClient(at["tcp"]))
            worker = messages.Register(named_id(queue, role), f"{queue}-{role}", (queue,), ("run",), slots)
            await client.call(worker._replace(heartbeat_ms=HEARTBEAT_MS_MAX))
            return client

        async def hold(queue: str, count: int) -> AsyncClient:
            """Let a worker fail tasks, beside a peer whose only slot is busy."""
            peer, broken = await register(queue, "peer", 1), await register(queue, "broken", 0)
            retry = RetryPolicy(base_ms=1, cap_ms=1)
            specs = (
                TaskSpec(named_id(queue, str(n)), "run", queue=queue, max_retries=1, retry=retry)
                for n in range(1 + count)
            )
            await peer.call(messages.Submit(tuple(specs)))
            tasks = (await broken.call(messages.Claim(count))).tasks
            items = (
                messages.SettleItem(each.task_id, each.token, Cause.ERROR, error="full") for each in tasks
            )
            await broken.call(messages.Settle(tuple(items)))
            return broken

        await hold(SUSPECT, POLICY.failures_min)
        clock.advance(POLICY.evidence_ms)
        broken = await hold(BLOCKED, POLICY.passed_max + 2)
        clock.advance(POLICY.probe_ms_min)
        await broken.call(messages.SetCapacity(1))  # a probe is due, and only last attempts wait


async def write_erased(directory: Path) -> None:
    """Leave one of two tasks, in files that a pass of the eraser has rewritten."""
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(directory, clock) as at, AsyncClient(at["tcp"]) as client:
        specs = (TaskSpec(named_id(ERASED, name), "idle", name.encode()) for name in ("kept", "purged"))
        await client.call(messages.Submit(tuple(specs)))
        assert await client.purge(text="purged") == 1
    with patch.multiple(erasure, GRACE_S=0, POLL_S=0.02):
        async with serving(directory, clock):
            await async_wait_until((directory / STORE_NAME / erasure.RECORD_NAME).exists)
