"""Creates dead letters for tests."""

from tests.integration.broker.engine.harness import Engine
from tq.messages import Settle, SettleItem
from tq.model.task import Cause, TaskSpec


async def fail(engine: Engine, *specs: TaskSpec, error: str = "it broke") -> list[bytes]:
    """Submit tasks and fail each one fatally."""
    ids = await engine.submit(*specs)
    worker = await engine.worker(capacity=len(ids), types=tuple(sorted({one.task_type for one in specs})))
    tasks = await worker.delivered(len(ids))
    items = tuple(
        SettleItem(task.task_id, task.token, int(Cause.FATAL), error=error.format(n))
        for n, task in enumerate(tasks)
    )
    await engine.call(Settle(items), worker)
    engine.backend.disconnected(worker)
    return ids
