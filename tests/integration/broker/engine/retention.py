"""Shorthand for letting an engine's retention pass run, and for what it keeps."""

from tests.integration.broker.engine.harness import Engine
from tq.broker.engine.backend import EngineSettings
from tq.messages import ListTasks, TaskPage
from tq.model.task import COMPLETED

MINUTE_MS = 60_000
DAY_MS = 86_400_000
WEEK = EngineSettings(retention_ms=7 * DAY_MS)
TURNS_MAX = 100


async def kept(engine: Engine, state: int = COMPLETED) -> set[bytes]:
    page = await engine.call(ListTasks(state, limit=1_000))
    assert isinstance(page, TaskPage)
    return {view.task_id for view in page.tasks}


async def until_kept(engine: Engine, task_ids: set[bytes]) -> None:
    """Poll until retention has left exactly these tasks."""
    for _ in range(TURNS_MAX):
        if await kept(engine) == task_ids:
            return
    assert await kept(engine) == task_ids


async def pass_time(engine, ms):
    """Advance the clock and give a retention pass the turns to finish."""
    engine.clock.advance(ms)
    await engine.backend.catch_up()
    for _ in range(TURNS_MAX):
        await kept(engine)
