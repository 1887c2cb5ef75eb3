"""Finds the tq task of a Celery id, and the messages and workers of a queue."""

import time
from collections import Counter, OrderedDict
from contextlib import suppress
from hashlib import sha256
from typing import cast

from tq import BadRequest, Client, QueueFull, TaskInfo, TaskNotFound
from tq.messages import LINEARIZABLE, ListTasks, TaskPage
from tq.model.task import PENDING

LATEST_SECONDS = 86_400
"""How long after its ETA a task with a new id is found. Celery's default lifetime of a result."""
LATEST_WAIT_SECONDS_MAX = 300 * 86_400
UNFINISHED_MAX = 10_000


def record_latest(client: Client, celery_id: str, task_id: str, eta_ms: int) -> None:
    """Store the tq id of a message that could not use its Celery id, such as a retry."""
    wait_s = min(max(eta_ms / 1000 - time.time(), 0), LATEST_WAIT_SECONDS_MAX)
    with suppress(QueueFull):  # the task is durable; only a cancel of it would go unnoticed
        client.kv.put_nowait(
            f"celery:latest:{digest(celery_id)}", task_id.encode(), ttl=wait_s + LATEST_SECONDS
        )


def find_task(client: Client, celery_id: str, timeout_s: float) -> TaskInfo | None:
    """Return the task that has this id if it is unfinished, and otherwise the last one sent for the id."""
    task = _get_task(client, celery_id, timeout_s)
    if task is not None and not task.has_ended:
        return task
    latest = client.kv.get(f"celery:latest:{digest(celery_id)}", call_timeout=timeout_s)
    return _get_task(client, latest.decode(), timeout_s) if latest else task


def ready_count(client: Client, queue: str) -> int:
    """Count the messages that are due and not yet delivered."""
    request = ListTasks(PENDING, queue=queue, limit=1, consistency=LINEARIZABLE, with_result=False)
    try:
        return cast(TaskPage, client.call(request)).total if queue else 0
    except BadRequest:  # no task can be in a queue with this name
        return 0


def consumer_counts(client: Client) -> Counter[str]:
    """Count, by queue, the workers that are connected and take tasks."""
    workers = [each for each in client.workers() if each.status in ("active", "held")]
    return Counter(queue for each in workers for queue in each.queues)


def digest(celery_id: str) -> str:
    """Return a digest of a Celery id, which may be any text, although a key may not."""
    return sha256(celery_id.encode("utf-8", "replace")).hexdigest()[:32]


class UnfinishedIds:
    """The ids that this process has most recently sent or seen unfinished.

    A purge leaves no trace in the broker, so only these can be told from ids that were never sent. Each
    method is safe without a lock, which a fork could inherit while it is held.
    """

    def __init__(self) -> None:
        self._seen_s: OrderedDict[tuple[int, str], float] = OrderedDict()

    def add(self, client: Client, celery_id: str) -> None:
        self.discard(client, celery_id)
        self._seen_s[id(client), celery_id] = time.time()
        if len(self._seen_s) > UNFINISHED_MAX:
            self._seen_s.popitem(last=False)

    def discard(self, client: Client, celery_id: str) -> None:
        self._seen_s.pop((id(client), celery_id), None)

    def seen_s(self, client: Client, celery_id: str) -> float | None:
        return self._seen_s.get((id(client), celery_id))


UNFINISHED = UnfinishedIds()


def _get_task(client: Client, task_id: str, timeout_s: float) -> TaskInfo | None:
    try:
        return client.get_task(task_id, call_timeout=timeout_s)
    except TaskNotFound, BadRequest:  # the latter if it is not a UUID
        return None
