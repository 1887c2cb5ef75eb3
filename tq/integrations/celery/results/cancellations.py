"""Finds Celery tasks that were cancelled through tq.

No worker receives a cancelled task, so none stores its result. Readers ask the broker instead. They store
nothing, so the result is pending again once an operator retries the task.
"""

from __future__ import annotations

import logging
from typing import Any

from tq import BadRequest, Client, PermissionDenied, TaskNotFound, TqError
from tq.integrations.celery.endpoint import endpoint_of, is_tq_url
from tq.integrations.celery.messages.submission import latest_task_id

LOOKUP_SECONDS = 1.0

log = logging.getLogger("tq.celery")


class Cancellations:
    def __init__(self, app: Any) -> None:
        url = app.conf.broker_write_url or app.conf.broker_url
        self._client = endpoint_of(url, app.conf.broker_password).client if is_tq_url(url) else None

    def covers(self, celery_id: str) -> bool:
        """False also if the broker cannot tell now; the caller's next poll asks again."""
        try:
            return self._client is not None and _is_cancelled(self._client, celery_id)
        except PermissionDenied as error:
            log.warning("results of tasks cancelled through tq will stay pending: %s", error)
            self._client = None
        except TqError as error:
            log.debug("cannot tell whether task %s was cancelled: %s", celery_id, error)
        return False


def _is_cancelled(client: Client, celery_id: str) -> bool:
    try:
        task = client.get_task(celery_id, call_timeout=LOOKUP_SECONDS)
    except (TaskNotFound, BadRequest):  # the latter if it is not a UUID
        task = None
    is_open = task is not None and not task.has_ended
    if not is_open and (latest := latest_task_id(client, celery_id, LOOKUP_SECONDS)):
        task = client.get_task(latest, call_timeout=LOOKUP_SECONDS)
    return task is not None and task.status == "cancelled"
