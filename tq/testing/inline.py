"""Stand-ins for what a worker does beside a running task, since `tq_app` runs only one thing at a time."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from uuid import UUID

from tq.app.context import CURRENT, NullReporter, TaskContext
from tq.client.aio import AsyncClient
from tq.client.info import TaskInfo
from tq.client.sync import Client
from tq.clock import Clock
from tq.messages import Delivery
from tq.parsing import Duration


class PollingContext(TaskContext):
    """Asks the broker whether the task was cancelled. A worker would be told."""

    __slots__ = ("_client",)

    def __init__(self, delivery: Delivery, clock: Clock, client: Client) -> None:
        super().__init__(delivery, NullReporter(), clock, clock.monotonic_ms())
        self._client = client

    @property
    def cancelled(self) -> bool:
        self._poll()
        return super().cancelled

    def check_cancelled(self) -> None:
        self._poll()
        super().check_cancelled()

    def _poll(self) -> None:
        if self._client.get_task(self.task_id).status == "cancelled":
            self.mark_stopped("cancelled")


class DrainingClient(Client):
    """Runs the due tasks when a task waits for a result, as a worker's other slots would."""

    def __init__(self, address: str, drain: Callable[[], object], namespace: Callable[[], str]) -> None:
        super().__init__(address)
        self._drain_others = drain
        self._namespace_of_apps = namespace

    def namespace(self, *, call_timeout: Duration | None = None) -> str:
        return self._namespace_of_apps()

    def wait_for_tasks(
        self, task_ids: Sequence[str | UUID], timeout: Duration | None = None
    ) -> list[TaskInfo]:
        if CURRENT.get(None) is not None:
            self._drain_others()
            if timeout is None:
                _check_ended([self.get_task(task_id) for task_id in task_ids])
        return super().wait_for_tasks(task_ids, timeout)


class AsyncDrainingClient(AsyncClient):
    """`DrainingClient` for async tasks. A task's concurrent waits drain one after another."""

    def __init__(
        self, address: str, drain: Callable[[], Awaitable[object]], namespace: Callable[[], str]
    ) -> None:
        super().__init__(address)
        self._drain_others = drain
        self._drain_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._namespace_of_apps = namespace

    async def namespace(self, *, call_timeout: Duration | None = None) -> str:
        return self._namespace_of_apps()

    async def wait_for_tasks(
        self, task_ids: Sequence[str | UUID], timeout: Duration | None = None
    ) -> list[TaskInfo]:
        if (context := CURRENT.get(None)) is not None:
            async with self._drain_locks[context.task_id]:
                await self._drain_others()
            if timeout is None:
                _check_ended([await self.get_task(task_id) for task_id in task_ids])
        return await super().wait_for_tasks(task_ids, timeout)


def _check_ended(tasks: list[TaskInfo]) -> None:
    for task in tasks:
        if not task.has_ended:
            raise RuntimeError(
                f"{task.task_type} is {task.status} ({task.state_reason}), and the virtual clock cannot move"
                " while a task waits for its result; use ctx.call"
            )
