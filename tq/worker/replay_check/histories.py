"""Reads the histories of a broker's unfinished durable tasks, and saves them as files."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import Any, TypeVar, cast

import msgpack

from tq import ids
from tq.app.definition import Registry
from tq.client.aio import AsyncClient
from tq.errors import BadRequest, TaskNotFound
from tq.messages import (
    Delivery,
    GetTask,
    ListQueues,
    ListSteps,
    ListTasks,
    Queues,
    QueueView,
    Step,
    StepPage,
    TaskPage,
)
from tq.task import BLOCKED, IN_PROGRESS, PENDING, RETRYING, SCHEDULED, TaskView
from tq.worker.replay_check.dry_run import History

Row = TypeVar("Row", Delivery, Step)

SAMPLE_MAX = 1_000
"""The tasks of one type that are checked."""
READS_MAX = 16
"""Histories that are read at once."""
FILE_BYTES_MAX = 256 * 1024 * 1024
FORMAT = 1
SUFFIX = ".history"
_UNFINISHED = (BLOCKED, SCHEDULED, RETRYING, IN_PROGRESS, PENDING)


class Sample:
    """The unfinished tasks of one type. It takes the oldest and the newest of each status in turn.

    total: how many there are. examined: those that have been looked at, with or without saved steps.
    """

    def __init__(self, client: AsyncClient, task_type: str, queue: str = "") -> None:
        self.total = self.examined = 0
        self._client = client
        self._task_type = task_type
        self._queue = queue

    async def histories(self) -> AsyncGenerator[History]:
        candidates, found = iter(await self._list()), 0
        while task_ids := list(islice(candidates, min(READS_MAX, SAMPLE_MAX - found))):
            self.examined += len(task_ids)
            for history in filter(None, await asyncio.gather(*map(self._read, task_ids))):
                found += 1
                yield history

    async def _list(self) -> list[bytes]:
        lists = []
        for state in _UNFINISHED:
            request = ListTasks(state, self._task_type, self._queue, limit=SAMPLE_MAX // 2, with_result=False)
            newest = cast("TaskPage", await self._client.call(request))
            self.total += newest.total
            lists.append(newest.tasks)
            if newest.next_cursor:
                lists.append(
                    cast("TaskPage", await self._client.call(request._replace(oldest_first=True))).tasks
                )
        return list(dict.fromkeys(task.task_id for task in chain(*zip_longest(*lists)) if task is not None))

    async def _read(self, task_id: bytes) -> History | None:
        """Return None for a task that has no saved step, or has ended."""
        steps: list[Step] = []
        try:
            while True:
                page = cast(
                    "StepPage", await self._client.call(ListSteps(task_id, len(steps), for_replay=True))
                )
                steps += page.steps
                if len(steps) >= page.total or not page.steps:
                    break
            if not any(step.is_awaited for step in steps):
                return None
            task = cast("TaskView", await self._client.call(GetTask(task_id, with_payload=True)))
        except TaskNotFound:
            return None
        return None if task.has_ended else History(_delivery(task, page.restarts), steps, page.depth)


async def find_unknown_types(client: AsyncClient, registry: Registry) -> AsyncIterator[tuple[str, str]]:
    """Yield each task type that the App lacks, with the App's queue in which it has saved steps."""
    async for view in _queues(client):
        queue = view.stats.queue
        for each in view.task_types if queue in registry.queues else ():
            if registry.find(each.task_type) is None:
                async with aclosing(Sample(client, each.task_type, queue).histories()) as histories:
                    if await anext(histories, None):
                        yield each.task_type, queue


async def _queues(client: AsyncClient) -> AsyncIterator[QueueView]:
    request = ListQueues()
    while True:
        page = cast("Queues", await client.call(request))
        for view in page.queues:
            yield view
        if not (page.omitted_queues and page.queues):
            return
        request = ListQueues(after=page.queues[-1].stats.queue)


def _delivery(task: TaskView, restarts: int) -> Delivery:
    return Delivery(
        task_id=task.task_id,
        token=task.token,
        task_type=task.task_type,
        payload=task.payload or b"",
        attempt=1 + sum(task.counters),
        timeout_ms=task.timeout_ms,
        queue=task.queue,
        priority=task.priority,
        created_ms=task.created_ms,
        max_retries=task.max_retries,
        metadata=task.metadata,
        restarts=restarts,
    )


def save(history: History, directory: Path) -> None:
    """Write one file, which only its owner can read. Values stay as they are stored. Raises OSError."""
    document = {
        "format": FORMAT,
        "task": history.delivery._asdict(),
        "steps": [step._asdict() for step in history.steps],
        "depth": history.depth,
    }
    path = directory / (ids.to_text(history.delivery.task_id) + SUFFIX)
    directory.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(".partial")
    with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(msgpack.packb(document))
    partial.replace(path)


def load_all(source: Path) -> Iterator[History]:
    """Read one file, or those in a directory. Raises BadRequest if there are none, or one cannot be read."""
    # macOS puts a hidden `._` file beside each one that it copies or archives.
    visible = (path for path in source.glob(f"**/*{SUFFIX}") if not path.name.startswith("."))
    if not (paths := [source] if source.is_file() else sorted(visible)):
        raise BadRequest(f"{source} has no {SUFFIX} files; write some with --check-replay --save DIR")
    for path in paths:
        try:
            yield _load(path)
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
            raise BadRequest(f"{path} is not a saved history: {error or type(error).__name__}") from None


def _load(path: Path) -> History:
    if path.stat().st_size > FILE_BYTES_MAX:
        raise ValueError(f"it has more than {FILE_BYTES_MAX:,} bytes")
    document = msgpack.unpackb(path.read_bytes(), use_list=False)
    if document["format"] != FORMAT:
        raise ValueError(f"its format is {document['format']!r:.20}, and this release reads {FORMAT}")
    steps = [_row(Step, each) for each in document["steps"]]
    return History(_row(Delivery, document["task"]), steps, int(document["depth"]))


def _row(cls: type[Row], fields: dict[str, Any]) -> Row:
    """A later release may have more fields."""
    return cls(**{name: value for name, value in fields.items() if name in cls._fields})
