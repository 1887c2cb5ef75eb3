"""The outbox table."""

from datetime import datetime
from typing import ClassVar
from uuid import UUID

from django.db import models
from django.utils import timezone

from tq.model.task import NAME_CHARS_MAX


class OutboxTask(models.Model):
    """A task that the broker has not yet acknowledged.

    backend: the alias in TASKS, or empty for a native task. `/ns/` and a namespace may follow.
    is_scheduled: the broker can limit scheduled tasks apart from their queue.
    spec: the task, as encoded by `rows.encode`.
    rejections, error, retry_at: how often the broker rejected it, the last reason, and the next attempt.
    """

    id: models.BigAutoField[int, int] = models.BigAutoField(primary_key=True)
    task_id: models.UUIDField[UUID | str, UUID] = models.UUIDField(db_index=True)
    task_type: models.CharField[str, str] = models.CharField(max_length=NAME_CHARS_MAX)
    backend: models.CharField[str, str] = models.CharField(max_length=NAME_CHARS_MAX, blank=True)
    queue: models.CharField[str, str] = models.CharField(max_length=NAME_CHARS_MAX)
    is_scheduled: models.BooleanField[bool, bool] = models.BooleanField(default=False)
    spec: models.BinaryField[bytes, bytes | memoryview] = models.BinaryField()
    created_at: models.DateTimeField[datetime, datetime] = models.DateTimeField(default=timezone.now)
    rejections: models.PositiveIntegerField[int, int] = models.PositiveIntegerField(default=0)
    error: models.TextField[str, str] = models.TextField(blank=True)
    retry_at: models.DateTimeField[datetime | None, datetime | None] = models.DateTimeField(
        null=True, blank=True
    )

    objects: ClassVar[models.Manager[OutboxTask]] = models.Manager()

    def __str__(self) -> str:
        return f"{self.task_type} {self.task_id}"
