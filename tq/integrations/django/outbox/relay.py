"""The outbox relay on Django's ORM."""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db.models import BooleanField, ExpressionWrapper, Q, QuerySet
from django.db.models.functions import Length
from django.utils import timezone

from tq import App, BadRequest
from tq.integrations.django.outbox import storage
from tq.integrations.django.outbox.locking import batch_transaction, delete_rows, lock_debounced
from tq.integrations.django.outbox.models import OutboxTask
from tq.integrations.django.project import project_app
from tq.integrations.outbox.ordering import Scan
from tq.integrations.outbox.relay import (
    BATCH_ROWS_MAX,
    BaseRelay,
    Pauses,
    submit_rows,
)

log = logging.getLogger("tq.django.relay")


class Relay(BaseRelay):
    """Submits outbox rows in batches, oldest first. Any number of relays may run."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        super().__init__(Pauses(monotonic), log, Scan())

    def due_rows(self) -> QuerySet[OutboxTask]:
        """Return the rows that are neither postponed nor paused, including those that another relay holds."""
        return storage.rows().filter(self._is_due()).order_by("id")

    def has_rows_to_wait_for(self) -> bool:
        """Whether rows remain that other relays hold, or that wait for those.

        Call it after `run_batch` has returned False.
        """
        return self.due_rows()[self._scan.stalled_rows :].exists()

    def _is_due(self) -> Q:
        is_due = Q(retry_at=None) | Q(retry_at__lte=timezone.now())
        for backend, queue, is_scheduled in self._pauses.current():
            limit = Q() if queue is None else Q(queue=queue, is_scheduled=is_scheduled)
            is_due &= ~Q(limit, backend=backend)
        return is_due

    @contextmanager
    def _batch(self) -> Iterator[list[OutboxTask]]:
        due = self.due_rows().filter(id__gt=self._scan.after_id)
        with batch_transaction() as can_lock:
            if can_lock:
                due = due.select_for_update(skip_locked=True)
            row_ids = self._fit(list(due.values_list("id", Length("spec"))[:BATCH_ROWS_MAX]), BATCH_ROWS_MAX)
            yield list(storage.rows().filter(id__in=row_ids).order_by("id"))

    def _list(self, last_id: int, task_types: set[str] | None) -> Sequence[Any]:
        rows = storage.rows().filter(Q(task_type__in=task_types) if task_types else Q(), id__lte=last_id)
        described = rows.annotate(
            size=Length("spec"), is_due=ExpressionWrapper(self._is_due(), BooleanField())
        )
        return list(described.values_list("id", "task_id", "backend", "size", "is_due", named=True))

    def _read_specs(self, row_ids: list[int]) -> Sequence[tuple[int, bytes | memoryview]]:
        return list(storage.rows().filter(id__in=row_ids).values_list("id", "spec"))

    def _lock_debounced(self) -> AbstractContextManager[bool]:
        return lock_debounced()

    def _backend(self, row: OutboxTask) -> str:
        return row.backend

    def _route(self, row: OutboxTask) -> tuple[App, str]:
        alias, label = storage.split_backend(row.backend)
        return _app(alias), label

    def _submit(self, rows: list[OutboxTask]) -> None:
        app, _ = self._route(rows[0])
        submit_rows(app.client.submit_tasks, rows)

    def _delete(self, rows: list[OutboxTask]) -> None:
        delete_rows([row.id for row in rows])

    def _postpone(self, row: OutboxTask, error: str, delay_s: int) -> None:
        storage.rows().filter(id=row.id).update(
            rejections=row.rejections + 1, error=error, retry_at=timezone.now() + timedelta(seconds=delay_s)
        )


def _app(alias: str) -> App:
    """Return the App of a backend's alias. Raises BadRequest if the settings no longer have this backend."""
    if not alias:
        return project_app()
    try:
        from tq.integrations.django.backend import Backend  # deferred: needs the tasks framework
        from tq.integrations.django.tasks_api import task_backends

        backend = task_backends[alias]
        if isinstance(backend, Backend):
            return backend.app
    except ImproperlyConfigured as error:
        raise BadRequest(f"TASKS[{alias!r}] cannot be used: {error}") from error
    raise BadRequest(f"TASKS[{alias!r}] is not a tq backend")
