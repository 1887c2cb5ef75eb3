"""Checks that every fault campaign runs at its end."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import TypeAlias

from tq.errors import TaskNotFound
from tq.messages import GetStats, GetTask, Reply, Request, Stats
from tq.model.task import TaskView

IN_FLIGHT = 500
POLL_SECONDS = 0.05

Ask: TypeAlias = Callable[[Request], Awaitable[Reply]]
"""Sends a request and returns the reply, or raises the broker's error."""


async def drained(call: Ask, queue: str, seconds: float) -> bool:
    """Whether every task in the queue finished within `seconds`."""
    deadline = asyncio.get_running_loop().time() + seconds
    while asyncio.get_running_loop().time() < deadline:
        stats = await call(GetStats())
        assert isinstance(stats, Stats), stats
        if not any(
            each.pending + each.in_progress + each.scheduled + each.blocked + each.retrying
            for each in stats.queues
            if each.queue == queue
        ):
            return True
        await asyncio.sleep(POLL_SECONDS)
    return False


async def views_of(call: Ask, task_ids: Sequence[bytes]) -> dict[bytes, TaskView]:
    """Fetch the tasks that exist, by id. Raises AssertionError on any error but TaskNotFound."""
    found: dict[bytes, TaskView] = {}
    for first in range(0, len(task_ids), IN_FLIGHT):
        asked = [call(GetTask(task_id)) for task_id in task_ids[first : first + IN_FLIGHT]]
        for answer in await asyncio.gather(*asked, return_exceptions=True):
            if isinstance(answer, TaskView):
                found[answer.task_id] = answer
            elif not isinstance(answer, TaskNotFound):
                raise AssertionError(f"asking for a task was answered with {answer!r}")
    return found


def partial_batches(batches: Iterable[Sequence[bytes]], existing: Collection[bytes]) -> list[str]:
    """Describe each batch that was stored only in part."""
    kept = ((len(batch), sum(task_id in existing for task_id in batch)) for batch in batches)
    return [
        f"of a batch of {size} tasks {count} exist: all or none was promised"
        for size, count in kept
        if 0 < count < size
    ]
