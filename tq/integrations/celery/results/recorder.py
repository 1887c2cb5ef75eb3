"""Stores Celery's result for tasks that the broker ended, which no worker receives.

Workers do this, because it works with every result backend, and because it also ends the task's chain or
chord and calls its error callbacks.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from typing import Any

from celery import states
from celery.app.task import Context
from kombu.serialization import prepare_accept_content

from tq import PermissionDenied, TaskInfo, TaskNotFound, TqError
from tq.integrations.celery.endpoint import endpoint_of
from tq.integrations.celery.leases.message import Message
from tq.integrations.celery.leases.stored_results import final_meta
from tq.integrations.celery.messages import envelope as envelopes
from tq.integrations.celery.messages.lookup import find_task
from tq.integrations.celery.results.endings import ending_of, was_lost

POLL_SECONDS = 5.0
CALL_SECONDS = 1.0
"""The deadline of a request, and how long one poll works before it leaves the rest to the next."""
LISTED_MIN, LISTED_MAX = 100, 1_000
"""How many of the most recently sent tasks of a status are examined when their number has changed."""
AGE_SECONDS_MAX = 86_400
"""How long after its end a task is still recorded. Celery's default lifetime of a result."""
_STATUSES = ("dead_letter", "cancelled")
_CANCELLED_BY_BROKER = "cancelled while it "
"""How the reason of a task that the broker cancelled begins.

Any other was discarded by a worker, which has stored its result.
"""

log = logging.getLogger("tq.celery")


class EndingRecorder:
    """Stores results for the tasks that the broker has ended.

    Call `poll` every POLL_SECONDS, or use `start_thread`. `queues` returns the worker's queues.
    """

    def __init__(self, app: Any, queues: Callable[[], Collection[str]]) -> None:
        self._app = app
        self._queues = queues
        url = app.conf.broker_read_url or app.conf.broker_url
        self._client = endpoint_of(url, app.conf.broker_password).client
        self._totals: dict[str, int] = {}
        self._listed: dict[str, set[tuple[str, int]]] = {status: set() for status in _STATUSES}
        self._due: deque[TaskInfo] = deque()
        self._is_permitted = True
        self._stopping = threading.Event()

    def start_thread(self) -> None:
        def run() -> None:
            while not self._stopping.wait(POLL_SECONDS):
                self.poll()

        threading.Thread(target=run, name="tq-celery-endings", daemon=True).start()

    def stop_thread(self) -> None:
        self._stopping.set()

    def poll(self) -> None:
        """Record the tasks that the broker has ended since the last poll. Never raises."""
        deadline_s = time.monotonic() + CALL_SECONDS
        try:
            if self._is_permitted and not self._due:
                for status in _STATUSES:
                    self._list(status)
            while self._due:
                self._record(self._due[0])
                self._due.popleft()
                if time.monotonic() > deadline_s:
                    return
        except PermissionDenied as error:
            log.warning("this worker cannot store the results of tasks that tq ends: %s", error)
            self._is_permitted = False
            self._due.clear()
        except TqError as error:
            log.debug("cannot look for tasks that tq has ended: %s", error)

    def _list(self, status: str) -> None:
        total = self._client.list_tasks(status=status, limit=1, call_timeout=CALL_SECONDS).total
        before = self._totals.get(status, 0)
        if total == before or not (queues := self._queues()):
            return
        limit = min(LISTED_MIN + max(total - before, 0), LISTED_MAX)
        tasks = self._client.list_tasks(status=status, limit=limit, call_timeout=CALL_SECONDS).tasks
        oldest_ms = (time.time() - AGE_SECONDS_MAX) * 1000
        ended = {
            (task.task_id, task.view.ended_ms): task
            for task in tasks
            if task.queue in queues and task.view.ended_ms > oldest_ms and _is_ended_by_broker(task)
        }
        self._due.extend(task for key, task in ended.items() if key not in self._listed[status])
        self._totals[status], self._listed[status] = total, set(ended)

    def _record(self, listed: TaskInfo) -> None:
        """Store the result of an ended task.

        One worker claims the task first, so that error callbacks run at most once.
        """
        claim = f"celery:recorded:{listed.task_id}:{listed.view.ended_ms}"
        if self._client.kv.count(claim, call_timeout=CALL_SECONDS):
            return
        try:
            task = self._client.get_task(listed.task_id, with_payload=True, call_timeout=CALL_SECONDS)
        except TaskNotFound:
            return
        celery_id = task.metadata.get("celery_id", task.task_id)
        latest = find_task(self._client, celery_id, CALL_SECONDS) or task
        if (latest.task_id, latest.view.ended_ms) != (listed.task_id, listed.view.ended_ms):
            return  # it was retried, or its id was used again
        if self._client.kv.put(claim, b"", ttl=2 * AGE_SECONDS_MAX, seal=True).written:
            try:
                self._store(task)
            except Exception:  # the payload, the backend and the callbacks may raise anything
                log.exception("cannot store the result of task %s, which tq has ended", celery_id)

    def _store(self, task: TaskInfo) -> None:
        message = Message(envelopes.decode(task.payload or b""), None)
        ending = ending_of(task)
        if ending is None or "task" not in message.headers:
            return
        request = self._request_of(message)
        definition = self._app.tasks.get(message.headers["task"])
        backend = (definition or self._app).backend
        if final_meta(backend, request.id) is not None:
            return
        backend.mark_as_failure(
            request.id,
            ending.error,
            request=request,
            store_result=not request.ignore_result
            or getattr(definition, "store_errors_even_if_ignored", False),
            call_errbacks=ending.state == states.FAILURE,
            state=ending.state,
        )

    def _request_of(self, message: Message) -> Any:
        message.accept = prepare_accept_content(self._app.conf.accept_content)
        args, kwargs, embed = message.decode()
        fields = {"args": args, "kwargs": kwargs, "delivery_info": message.delivery_info}
        return Context({**message.headers, **fields, **(embed or {})})


def _is_ended_by_broker(task: TaskInfo) -> bool:
    if task.status == "dead_letter":
        return was_lost(task)
    return task.state_reason.startswith(_CANCELLED_BY_BROKER)
