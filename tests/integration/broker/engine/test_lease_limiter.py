"""The leader lets as many tasks run as have room for their results."""

from types import SimpleNamespace

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tq import messages as m

MIB = 1024**2


@pytest.fixture
def disk():
    disk = SimpleNamespace(room_bytes=8 * MIB, refuse_new_data=lambda: None)
    disk.result_room_bytes = lambda: disk.room_bytes
    return disk


@pytest.fixture
async def engine(disk):
    async with running_engine(disk_space=lambda: disk) as started:
        yield started


async def sweep(engine):
    """Return the limit after the leader's periodic job."""
    for _ in range(2):
        engine.backend.default._sweep()
        await engine.call(m.ResumeQueue("other"))  # follows any change in the log
    return engine.backend.measures().lease_limit


async def settle(engine, worker, tasks, size):
    items = tuple(m.SettleItem(task.task_id, task.token, result=bytes(size)) for task in tasks)
    await engine.call(m.Settle(items), worker)


async def test_the_limit_follows_the_size_of_recent_results(engine):
    await engine.submit(*(spec() for _ in range(2_000)))
    worker = await engine.worker(capacity=0)

    async def run(size):
        tasks = (await engine.call(m.Claim(1_000), worker)).tasks
        await settle(engine, worker, tasks[:1], size)
        await settle(engine, worker, tasks[1:], 1)
        await sweep(engine)
        return len(tasks)

    assert await run(3 * MIB) == 8
    assert await run(1) == 2
    while await run(1) < 256:
        assert (await engine.call(m.GetStats())).pending_count


async def test_without_room_no_task_starts_and_health_says_why(engine, disk):
    disk.room_bytes = 0
    assert await sweep(engine) == 0
    await engine.submit(spec())
    worker = await engine.worker()
    assert "no task starts" in (await engine.call(m.GetHealth())).problems[0]

    disk.room_bytes = None
    assert await sweep(engine) == float("inf")
    assert len(await worker.delivered(1)) == 1
