"""Pauses of the broker process."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from tests.integration.broker.engine.harness import Engine, running_engine, spec
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.namespace_backend import SWEEP_S
from tq.messages import GetTask, Heartbeat, Settle, SettleItem
from tq.model.ids import new_id
from tq.model.limits import HEARTBEAT_MS_MAX
from tq.model.task import DEAD_LETTER, IN_PROGRESS, PENDING, lease_ms

STOOD_S = 30


async def stall(engine: Engine, first: Callable[[], object] = lambda: None) -> None:
    """Simulate a pause. Overdue timers run before any request except `first`."""
    loop = asyncio.get_running_loop()
    time = loop.time
    engine.clock.advance(STOOD_S * 1000)
    loop.time = lambda: time() + STOOD_S  # type: ignore[method-assign]
    first()
    await asyncio.sleep(SWEEP_S)


async def settles(engine: Engine) -> None:
    """The worker heartbeats and settles successfully."""
    (task_id,) = await engine.submit(spec(timeout_ms=1_000))
    worker = await engine.worker(heartbeat_ms=1_000)
    (task,) = await worker.delivered(1)
    await stall(engine)
    await engine.call(Heartbeat(), worker)
    reply = await engine.call(Settle((SettleItem(task_id, task.token),)), worker)
    assert reply.codes == b"\0"


async def comes_back(engine: Engine) -> None:
    """A worker that had just disconnected keeps its task."""
    (task_id,) = await engine.submit(spec(timeout_ms=1_000))
    session_id = new_id()
    worker = await engine.worker(session_id=session_id)
    (task,) = await worker.delivered(1)
    engine.backend.disconnected(worker)
    await stall(engine)
    again = await engine.worker(session_id=session_id, holds=((task_id, task.token),))
    reply = await engine.call(Settle((SettleItem(task_id, task.token),)), again)
    assert reply.codes == b"\0"


async def is_lost_later(engine: Engine) -> None:
    """A worker that stays silent is still lost."""
    (task_id,) = await engine.submit(spec())
    worker = await engine.worker(heartbeat_ms=1_000)
    await worker.delivered(1)
    await stall(engine)
    assert (await engine.call(GetTask(task_id))).state == IN_PROGRESS
    await is_given_up(engine, task_id, 4_000)


async def is_lost_after_a_heartbeat(engine: Engine) -> None:
    """Its last heartbeat is read before the stall is detected."""
    (task_id,) = await engine.submit(spec())
    worker = await engine.worker(heartbeat_ms=1_000)
    await worker.delivered(1)
    await stall(engine, lambda: engine.begin(Heartbeat(), worker))
    await is_given_up(engine, task_id, 4_000)


async def has_left_first(engine: Engine) -> None:
    """Its grace period starts when the broker sees the disconnect."""
    (task_id,) = await engine.submit(spec())
    worker = await engine.worker()
    await worker.delivered(1)
    await stall(engine, lambda: engine.backend.disconnected(worker))
    await is_given_up(engine, task_id, EngineSettings().grace_ms)


async def ran_before(engine: Engine) -> None:
    """On an idle broker, a lease resumes from the start of the stall, not from the last entry."""
    (task_id,) = await engine.submit(spec(timeout_ms=60_000, max_retries=0))
    worker = await engine.worker(heartbeat_ms=HEARTBEAT_MS_MAX)
    await worker.delivered(1)
    engine.clock.advance(40_000)
    engine.backend.default._sweep()
    await stall(engine)
    assert (await engine.call(GetTask(task_id))).state == IN_PROGRESS
    engine.clock.advance(lease_ms(60_000) - 40_000 + 1_000)  # deadlines are looked at by the second
    await engine.backend.catch_up()
    assert (await engine.call(GetTask(task_id))).state == DEAD_LETTER


async def is_given_up(engine: Engine, task_id: bytes, after_ms: int) -> None:
    engine.clock.advance(after_ms)
    engine.backend.default._sweep()
    await engine.worker(types=("other",))  # commits after the session is closed
    assert (await engine.call(GetTask(task_id))).state == PENDING


@pytest.mark.parametrize(
    "case", [settles, comes_back, is_lost_later, is_lost_after_a_heartbeat, has_left_first, ran_before]
)
async def test_stall_does_not_count_against_workers(case: Callable[[Engine], Awaitable[None]]) -> None:
    async with running_engine() as engine:
        await case(engine)
