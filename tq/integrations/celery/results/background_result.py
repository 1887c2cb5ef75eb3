"""Stores a successful result in the background, so that a `tq-worker` thread can start its next task.

The task is settled only after the write has been acknowledged.
"""

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any

from tq.integrations.celery.leases.outcomes import Outcome, failure

VALUE_BYTES_MAX = 16 * 1024
"""The largest result that is stored in the background, which bounds the memory of unsent results."""

log = logging.getLogger("tq.celery")


class BackgroundResult:
    """Tracks the write of a task's result that runs in the background.

    The backend sets `write` if it has sent the result without waiting.
    """

    def __init__(self, request: Any) -> None:
        self.task_id: str = request.id
        self.has_returned = False
        """Whether the task has returned.

        Until then, a success comes from the task's own `update_state`, which must wait.
        """
        self.write: Future[Any] | None = None
        self._task = request.task

    def when_stored(self, outcome: Outcome, callback: Callable[[Outcome], None]) -> None:
        """Call back, on any thread, with `outcome` once the result is durable, or else with a failure."""
        assert self.write is not None

        def on_written(write: Future[Any]) -> None:
            if (error := write.exception()) is None:
                callback(outcome)
            else:  # the client's writer thread must not wait for another write
                threading.Thread(target=self._fail, args=(error, callback), daemon=True).start()

        self.write.add_done_callback(on_written)

    def _fail(self, error: BaseException, callback: Callable[[Outcome], None]) -> None:
        try:
            self._task.backend.mark_as_failure(self.task_id, error)
        except Exception as second:  # noqa: BLE001  the dead letter is then the only record
            log.error("cannot store the failure of task %s either: %r", self.task_id, second)
        callback(failure(error, "The task succeeded, but its result could not be stored."))


BACKGROUND_RESULT: ContextVar[BackgroundResult | None] = ContextVar("tq_celery_result", default=None)
"""The result that may be stored in the background, while its task runs."""
