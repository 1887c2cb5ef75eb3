"""Moves tasks from the outbox to the broker.

A row is deleted only after the broker has acknowledged its task. A relay that dies in between submits the
task again under the same id, which the broker ignores. So row locks only save work: correctness does not
depend on them.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from datetime import timedelta
from itertools import groupby
from operator import attrgetter

from django.core.exceptions import ImproperlyConfigured
from django.db.models import Q, QuerySet
from django.db.models.functions import Length
from django.utils import timezone

from tq import (
    BadRequest,
    BrokerUnavailable,
    Client,
    OutcomeUnknown,
    PayloadTooLarge,
    PermissionDenied,
    QueueFull,
    TqError,
    Unsupported,
)
from tq.integrations.django.outbox import storage
from tq.integrations.django.outbox.locking import batch_transaction, delete_rows
from tq.integrations.django.outbox.models import OutboxTask
from tq.integrations.django.project import project_app

BATCH_ROWS_MAX = 500
BATCH_BYTES_MAX = 4 * 1024 * 1024
"""A larger row is a batch of its own."""
FIRST_TIMEOUT_S = 0.9
"""Shorter than the second that a full queue asks a client to wait, so that the relay learns of it at once."""
SECOND_TIMEOUT_S = 10.0
"""Covers an election or a slow network."""
PAUSE_S = 1.0
"""How long rows are left alone after their queue was full or their broker unavailable."""
RETRY_FIRST_S, RETRY_MAX_S = 1, 600
"""A rejected row is retried with this exponential backoff: its permission or dependency may appear."""
ERROR_CHARS_MAX = 1_000

_REJECTIONS = (BadRequest, PayloadTooLarge, PermissionDenied, Unsupported)

log = logging.getLogger("tq.django.relay")


class Relay:
    """Submits outbox rows in batches, oldest first. Any number of relays may run."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self.submitted = 0
        self._monotonic = monotonic
        self._paused_until: dict[Q, float] = {}

    def run_batch(self) -> bool:
        """Handle one batch, and return whether any row was due. Raises only database errors."""
        due, submitted = self.due_rows(), 0
        with batch_transaction() as can_lock:
            if can_lock:
                due = due.select_for_update(skip_locked=True)
            row_ids = _fitting(list(due.values_list("id", Length("spec"))[:BATCH_ROWS_MAX]))
            batch = storage.rows().filter(id__in=row_ids).order_by("backend", "id")
            for _, rows in groupby(batch, attrgetter("backend")):
                submitted += self._relay(list(rows))
        self.submitted += submitted  # only now, because a batch that is rolled back is submitted again
        return bool(row_ids)

    def due_rows(self) -> QuerySet[OutboxTask]:
        """Return the rows that are neither postponed nor paused, including those that another relay holds."""
        now_s = self._monotonic()
        self._paused_until = {
            rows: until_s for rows, until_s in self._paused_until.items() if until_s > now_s
        }
        due = storage.rows().filter(Q(retry_at=None) | Q(retry_at__lte=timezone.now())).order_by("id")
        for paused in self._paused_until:
            due = due.exclude(paused)
        return due

    def _relay(self, rows: list[OutboxTask]) -> int:
        """Submit rows of one backend and return how many the broker took.

        A batch is atomic, so a refused one is halved to find the cause.
        """
        rows = [row for row in rows if self._paused_until.keys().isdisjoint((_broker(row), _queue(row)))]
        if not rows:
            return 0
        try:
            _submit(rows)
        except (QueueFull, *_REJECTIONS) as error:
            if len(rows) > 1:
                return self._relay(rows[: len(rows) // 2]) + self._relay(rows[len(rows) // 2 :])
            if isinstance(error, QueueFull):
                self._pause(_queue(rows[0]), error)
            else:
                _postpone(rows[0], error)
        except TqError as error:
            self._pause(_broker(rows[0]), error)
        else:
            delete_rows([row.id for row in rows])
            return len(rows)
        return 0

    def _pause(self, rows: Q, error: TqError) -> None:
        pause_s = max(PAUSE_S, error.retry_after_ms / 1000)
        self._paused_until[rows] = self._monotonic() + pause_s
        log.warning("tasks stay in the outbox; retrying in %.0f s: %s", pause_s, error.text)


def _broker(row: OutboxTask) -> Q:
    """Match the rows that go to this row's broker."""
    return Q(backend=row.backend)


def _queue(row: OutboxTask) -> Q:
    """Match the rows that count towards the same limit of the broker."""
    return Q(backend=row.backend, queue=row.queue, is_scheduled=row.is_scheduled)


def _fitting(sizes: list[tuple[int, int]]) -> list[int]:
    """Return the leading row ids that fit one batch."""
    total = 0
    for count, (_, size) in enumerate(sizes):
        total += size
        if count and total > BATCH_BYTES_MAX:
            return [row_id for row_id, _ in sizes[:count]]
    return [row_id for row_id, _ in sizes]


def _submit(rows: list[OutboxTask]) -> None:
    client, specs = _client(rows[0].backend), [storage.decode(row.spec) for row in rows]
    try:
        client.submit_tasks(specs, call_timeout=FIRST_TIMEOUT_S)
    except (BrokerUnavailable, OutcomeUnknown):
        client.submit_tasks(specs, call_timeout=SECOND_TIMEOUT_S)


def _client(alias: str) -> Client:
    """Raises BadRequest if the settings no longer have this backend."""
    if not alias:
        return project_app().client
    try:
        from tq.integrations.django.backend import Backend  # deferred: needs the tasks framework
        from tq.integrations.django.tasks_api import task_backends

        backend = task_backends[alias]
        if isinstance(backend, Backend):
            return backend.app.client
    except ImproperlyConfigured as error:
        raise BadRequest(f"TASKS[{alias!r}] cannot be used: {error}") from error
    raise BadRequest(f"TASKS[{alias!r}] is not a tq backend")


def _postpone(row: OutboxTask, error: TqError) -> None:
    delay_s = min(RETRY_MAX_S, RETRY_FIRST_S << min(row.rejections, RETRY_MAX_S.bit_length()))
    storage.rows().filter(id=row.id).update(
        rejections=row.rejections + 1,
        error=error.text[:ERROR_CHARS_MAX],
        retry_at=timezone.now() + timedelta(seconds=delay_s),
    )
    log.error("%s was rejected and stays in the outbox; retrying in %d s: %s", row, delay_s, error.text)
