"""Durable revocations. Celery only broadcasts them, which misses workers that are not connected."""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kombu.utils import json

from tq import Client, InvalidStatus, PermissionDenied, TaskNotFound, TqError
from tq.client.changes import Change
from tq.integrations.celery.messages.envelope import Envelope
from tq.integrations.celery.messages.lookup import consumer_counts, find_task
from tq.messages import Delivery

RECENT_KEY, ARCHIVE_KEY = "celery:revoked", "celery:revoked:archive"
RECENT_SECONDS = 3 * 3600
"""How long workers keep revocations in memory, as Celery does."""
ARCHIVE_SECONDS = 366 * 86_400
LOOKUP_AGE_MS = 3_600_000
"""The age of a task from which a worker looks up its revocation in the store, not only in memory.

The gap to RECENT_SECONDS allows for clock skew.
"""
CALL_SECONDS = 10.0

log = logging.getLogger("tq.celery")


def record_command(client: Client, command: Envelope) -> list[str]:
    """Store and return the ids of a `revoke` or `terminate` command that is meant for all workers."""
    if command.content_type != "application/json":
        return []
    body: Any = json.loads(command.body)
    if not isinstance(body, dict) or body.get("method") not in ("revoke", "terminate"):
        return []
    if body.get("destination") or body.get("pattern"):
        return []
    given = body["arguments"].get("task_id") or []
    celery_ids = [str(each) for each in (given if isinstance(given, list) else [given])]
    writes = [
        client.kv.put_nowait(key, b"", field=celery_id, ttl=ttl)
        for celery_id in celery_ids
        for key, ttl in ((ARCHIVE_KEY, ARCHIVE_SECONDS), (RECENT_KEY, RECENT_SECONDS))
    ]
    for write in writes:
        write.result()
    return celery_ids


def free_places(client: Client, celery_ids: list[str]) -> None:
    """End the revoked tasks that wait for an ETA, since they count towards the queue's limit.

    Such a task becomes due at once, so that a worker discards it as Celery does, with its signals and its
    chord. If no worker serves its queue, it is cancelled instead.
    """
    consumers = None
    try:
        for celery_id in celery_ids:
            task = find_task(client, celery_id, CALL_SECONDS)
            if task is not None and task.status == "scheduled":
                consumers = consumer_counts(client) if consumers is None else consumers
                with suppress(InvalidStatus, TaskNotFound):  # it has just become due
                    _end(client, task.task_id, is_served=consumers[task.queue] > 0)
    except TqError as error:
        log.warning("revoked tasks may keep their places until their ETA: %s", error)


def _end(client: Client, task_id: str, *, is_served: bool) -> None:
    if not is_served:
        with suppress(PermissionDenied):
            client.cancel_task(task_id, call_timeout=CALL_SECONDS)
            return
    client.run_now(task_id, call_timeout=CALL_SECONDS)


class Revocations:
    """A worker's view of the revoked ids."""

    def __init__(self, client: Client, now_s: Callable[[], float] = time.time) -> None:
        self._client = client
        self._now_s = now_s
        self._recent: set[str] = set()
        self._watch = client.kv.watch(RECENT_KEY, self._on_change)

    def covers(self, celery_id: str, delivery: Delivery, eta_ms: int = 0) -> bool:
        """Whether the task was sent before its id was revoked, or within RECENT_SECONDS afterwards."""
        if celery_id in self._recent:
            return True
        now_ms = self._now_s() * 1000
        # A task that is early may come from `free_places`, and may have overtaken the watch.
        if now_ms - delivery.created_ms < LOOKUP_AGE_MS and eta_ms <= now_ms:
            return False
        records = self._client.kv.items(ARCHIVE_KEY, field=celery_id)
        # A record's expiry gives the time of the revocation, on the clock that also gave `created_ms`.
        return any(
            delivery.created_ms < each.expires_at_ms - (ARCHIVE_SECONDS - RECENT_SECONDS) * 1000
            for each in records
        )

    def close(self) -> None:
        self._watch.close()

    def _on_change(self, change: Change) -> None:
        if change.value is None:
            self._recent.discard(change.field)
        else:
            self._recent.add(change.field)
