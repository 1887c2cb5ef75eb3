"""Durable revocations. Celery only broadcasts them, which misses workers that are not connected."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from kombu.utils import json

from tq import Client
from tq.client.changes import Change
from tq.integrations.celery.messages.envelope import Envelope
from tq.messages import Delivery

RECENT_KEY, ARCHIVE_KEY = "celery:revoked", "celery:revoked:archive"
RECENT_SECONDS = 3 * 3600
"""Workers keep the revocations of this period in memory, as Celery does."""
ARCHIVE_SECONDS = 366 * 86_400
LOOKUP_AGE_MS = 3_600_000
"""An older task is looked up in the archive. The gap to RECENT_SECONDS allows for clock skew."""


def record_command(client: Client, command: Envelope) -> None:
    """Store the ids of a `revoke` or `terminate` command that is meant for all workers."""
    if command.content_type != "application/json":
        return
    body: Any = json.loads(command.body)
    if not isinstance(body, dict) or body.get("method") not in ("revoke", "terminate"):
        return
    if body.get("destination") or body.get("pattern"):
        return
    given = body["arguments"].get("task_id") or []
    writes = [
        client.kv.put_nowait(key, b"", field=str(task_id), ttl=ttl)
        for task_id in (given if isinstance(given, list) else [given])
        for key, ttl in ((ARCHIVE_KEY, ARCHIVE_SECONDS), (RECENT_KEY, RECENT_SECONDS))
    ]
    for write in writes:
        write.result()


class Revocations:
    """A worker's view of the revoked ids."""

    def __init__(self, client: Client, now_s: Callable[[], float] = time.time) -> None:
        self._client = client
        self._now_s = now_s
        self._recent: set[str] = set()
        self._watch = client.kv.watch(RECENT_KEY, self._on_change)

    def covers(self, celery_id: str, delivery: Delivery) -> bool:
        if celery_id in self._recent:
            return True
        if self._now_s() * 1000 - delivery.created_ms < LOOKUP_AGE_MS:
            return False
        return self._client.kv.get(ARCHIVE_KEY, field=celery_id) is not None

    def close(self) -> None:
        self._watch.close()

    def _on_change(self, change: Change) -> None:
        if change.value is None:
            self._recent.discard(change.field)
        else:
            self._recent.add(change.field)
