"""Reads what Celery itself has stored for a task, in any result backend."""

from typing import Any

from celery import states
from celery.backends.base import DisabledBackend


def final_meta(backend: Any, celery_id: str) -> dict[str, Any] | None:
    """Return the task's stored result if it is final. Raises whatever the backend raises."""
    if isinstance(backend, DisabledBackend):
        return None
    meta: dict[str, Any] = getattr(backend, "stored_meta", backend.get_task_meta)(celery_id)
    return meta if meta["status"] in states.READY_STATES else None
