"""Reads the histories of a broker's unfinished durable tasks, and saves them as files."""

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, cast

import msgpack

from tq.app.tasks.definition import Registry
from tq.client.aio.client import AsyncClient
from tq.errors import BadRequest, TaskNotFound
from tq.host.paths import files_under, is_dir, is_file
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
from tq.model import ids
from tq.model.task import BLOCKED, IN_PROGRESS, PENDING, RETRYING, SCHEDULED, TaskView
from tq.worker.replay_check.dry_run import History

PAGE_TASKS = 500
READS_MAX = 16
"""Histories that are read at once."""
FILE_BYTES_MAX = 256 * 1024 * 1024
FORMAT = 1
SUFFIX = ".history"
_UNFINISHED = (BLOCKED, SCHEDULED, RETRYING, IN_PROGRESS, PENDING)


async def read_all(client: AsyncClient, task_type: str, queue: str = "") -> AsyncGenerator[History]:
    """Yield the history of each unfinished task of a type that has saved steps."""
    seen: set[bytes] = set()
    for state in _UNFINISHED:
        request = ListTasks(state, task_type, queue, limit=PAGE_TASKS, with_result=False, with_warm=True)
        while True:
            page = cast("TaskPage", await client.call(request))
            task_ids = (task.task_id for task in page.tasks if task.task_id not in seen)
            while part := list(islice(task_ids, READS_MAX)):
                for history in filter(None, await asyncio.gather(*(_read(client, each) for each in part))):
                    seen.add(history.delivery.task_id)  # it may move to a state that is listed later
                    yield history
            if not page.next_cursor:
                break
            request = request._replace(cursor=page.next_cursor)


async def _read(client: AsyncClient, task_id: bytes) -> History | None:
    """Read a task's history, or return None if it has no saved step, or has ended."""
    steps: list[Step] = []
    try:
        while True:
            page = cast("StepPage", await client.call(ListSteps(task_id, len(steps), for_replay=True)))
            steps += page.steps
            if len(steps) >= page.total or not page.steps:
                break
        if not any(step.is_awaited for step in steps):
            return None
        task = cast("TaskView", await client.call(GetTask(task_id, with_payload=True)))
    except TaskNotFound:
        return None
    return (
        None
        if task.has_ended
        else History(_delivery(task, page.restarts), steps, page.depth, page.failed_steps)
    )


async def find_unlisted_types(
    client: AsyncClient, registry: Registry, queues: tuple[str, ...]
) -> AsyncIterator[tuple[str, str]]:
    """Yield each task type in these queues that the App does not have by name, with its queue."""
    async for view in _queues(client):
        queue = view.stats.queue
        for each in view.task_types if queue in queues else ():
            if each.task_type not in registry:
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
        "failed_steps": history.failed_steps,
    }
    path = directory / (ids.to_text(history.delivery.task_id) + SUFFIX)
    directory.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(".partial")
    with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(msgpack.packb(document))
    partial.replace(path)


def load_all(source: Path) -> Iterator[History]:
    """Read one file, or those in a directory. Raises BadRequest if there are none, or one cannot be read."""
    try:
        # macOS puts a hidden `._` file beside each one that it copies or archives.
        visible = (path for path in files_under(source) if path.match(f"[!.]*{SUFFIX}"))
        paths = list(visible) if is_dir(source) else [source] if is_file(source) else []
    except OSError as error:
        raise BadRequest(f"{source} cannot be read: {error}") from None
    if not paths:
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
    failed_steps = tuple(document.get("failed_steps", ()))
    return History(_row(Delivery, document["task"]), steps, int(document["depth"]), failed_steps)


def _row[Row: (Delivery, Step)](cls: type[Row], fields: dict[str, Any]) -> Row:
    """Build a row from the fields that this release knows. A later one may have more."""
    return cls(**{name: value for name, value in fields.items() if name in cls._fields})
