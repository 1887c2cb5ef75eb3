"""Finds Celery tasks that tq has ended without a result: dead letters, cancels, expiries and purges.

Readers ask the broker about a task that has no result. They store nothing.
"""

import logging
import time
from typing import Any, NamedTuple

from billiard.exceptions import WorkerLostError
from celery import states
from celery.exceptions import TaskError, TaskRevokedError

from tq import Cause, Client, PermissionDenied, TaskInfo, TqError
from tq.integrations.celery.endpoint import endpoint_of, is_tq_url
from tq.integrations.celery.messages.lookup import UNFINISHED, digest, find_task

LOOKUP_SECONDS = 1.0
FORGOTTEN_SECONDS = 31 * 86_400
"""How long `forget` hides a task. Longer than the broker keeps a dead letter by default."""

log = logging.getLogger("tq.celery")


class Ending(NamedTuple):
    state: str
    error: Exception


def ending_of(task: TaskInfo) -> Ending | None:
    """Return what Celery's result should say, unless the task is unfinished or has completed."""
    if not task.has_ended or task.succeeded:
        return None
    if task.status != "dead_letter":
        return Ending(states.REVOKED, TaskRevokedError(f"{task.status} through tq: {task.state_reason}"))
    text = f"tq task {task.task_id} is a dead letter: {task.state_reason}"
    return Ending(states.FAILURE, WorkerLostError(text) if was_lost(task) else TaskError(text))


def was_lost(task: TaskInfo) -> bool:
    return task.cause in (Cause.CRASH, Cause.LEASE_LOST)


class Endings:
    """Finds the Celery tasks that tq has ended without a result.

    `store` is the result backend's client. The lifetimes of its results are in seconds, or None.
    """

    def __init__(self, app: Any, store: Client, result_s: float | None, failure_s: float | None) -> None:
        url = app.conf.broker_write_url or app.conf.broker_url
        self._broker = endpoint_of(url, app.conf.broker_password).client if is_tq_url(url) else None
        self._store = store
        self._result_s, self._failure_s = result_s, failure_s

    def find(self, celery_id: str) -> Ending | None:
        """Return how the broker has ended a task, or None.

        None also if the broker cannot tell now; the caller's next poll asks again.
        """
        try:
            return None if self._broker is None else self._find(self._broker, celery_id)
        except PermissionDenied as error:
            log.warning("results of tasks that tq ends will stay pending: %s", error)
            self._broker = None
        except TqError as error:
            log.debug("cannot tell whether tq has ended task %s: %s", celery_id, error)
        return None

    def forget(self, celery_id: str, *, has_failed: bool) -> None:
        """Record that a result was forgotten, so that the broker's task does not make it read as ended
        again.
        """
        if self._broker is not None:
            UNFINISHED.discard(self._broker, celery_id)
            if has_failed:
                self._store.kv.put(_forgotten_key(celery_id), b"", ttl=FORGOTTEN_SECONDS)

    def note_success(self, celery_id: str) -> None:
        """Stop remembering a task whose result has been read, since no purge can end it now."""
        if self._broker is not None:
            UNFINISHED.discard(self._broker, celery_id)

    def _find(self, broker: Client, celery_id: str) -> Ending | None:
        task = find_task(broker, celery_id, LOOKUP_SECONDS)
        if task is None:
            seen_s = UNFINISHED.seen_s(broker, celery_id)
            if seen_s is None or _is_older(seen_s, self._result_s):  # its result may have expired
                return None
            return Ending(states.REVOKED, TaskRevokedError("purged through tq"))
        if not task.has_ended:
            UNFINISHED.add(broker, celery_id)
        elif task.succeeded:
            UNFINISHED.discard(broker, celery_id)
        ending = ending_of(task)
        return None if ending is None or self._is_gone(celery_id, task) else ending

    def _is_gone(self, celery_id: str, task: TaskInfo) -> bool:
        """Whether a worker's own failure has expired, or the result was forgotten after the task was sent."""
        if task.cause == Cause.FATAL and _is_older(task.view.ended_ms / 1000, self._failure_s):
            return True
        records = self._store.kv.items(_forgotten_key(celery_id), call_timeout=LOOKUP_SECONDS)
        return any(task.view.created_ms <= each.expires_at_ms - FORGOTTEN_SECONDS * 1000 for each in records)


def _is_older(moment_s: float, lifetime_s: float | None) -> bool:
    return bool(lifetime_s and time.time() - moment_s > lifetime_s)


def _forgotten_key(celery_id: str) -> str:
    return f"celery:forgotten:{digest(celery_id)}"
