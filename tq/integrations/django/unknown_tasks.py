"""Decides what a Django worker does with a task that it lacks. It takes every type, since it has no registry.

A worker cannot tell a task of the next release from a mistyped or removed one. So it parks the task, and
gives up when it gets the task again an hour later. It never gives up a task that has saved a step, because
failing that task would compensate it.
"""

import threading
import time
import traceback
from collections import OrderedDict
from collections.abc import Callable

from tq import BadRequest, Cause
from tq.worker.framework import AttemptResult, Delivery, truncate_error

WAIT_S = 3600.0
REMEMBERED_S = 86_400.0
"""How long an unknown task is remembered. One that has not come back by then has gone to another worker."""
REMEMBERED_MAX = 50_000
"""The most unknown tasks whose wait is timed. The wait of a further one begins once there is room."""
UNPARKED_DELAY_MS = 300_000
"""How long an unknown task is snoozed on a cluster that cannot park."""
PARK_REASON = "a Django worker lacks this task; finish the deploy, or give other Apps their own queues"


class UnknownTasks:
    """Times how long each task that this worker has no code for has been waiting. Thread-safe.

    A parked task keeps its attempt number, and its age may be a delay that the sender chose, so a delivery
    does not show how long the task has been parked. A worker that restarts begins each wait again.

    find: imports the task that a type names, or raises.
    """

    def __init__(self, find: Callable[[str], object], now_s: Callable[[], float] = time.monotonic) -> None:
        self._find = find
        self._now_s = now_s
        self._lock = threading.Lock()
        self._first_seen_s: OrderedDict[tuple[bytes, int], float] = OrderedDict()
        """When each unknown task was first seen, by task id and attempt, oldest first.

        A task that has run or been retried since waits anew.
        """

    def decline(self, delivery: Delivery) -> AttemptResult | None:
        """Return how the attempt ends if this worker lacks the task, and otherwise None."""
        try:
            self._find(delivery.task_type)
        except BadRequest as error:
            problem = error.text
        except Exception as error:  # noqa: BLE001  the module's own code is at fault, and not the task
            summary = traceback.format_exception_only(error)[-1].strip()
            problem = f"importing it raised {summary}\n\n{traceback.format_exc()}"
        else:
            return None
        text = truncate_error(f"this worker has no handler for {delivery.task_type!r}, and {problem}")
        if not delivery.saved_steps and self._has_waited((delivery.task_id, delivery.attempt)):
            return AttemptResult(Cause.FATAL, error=text, is_unintended=True)
        return AttemptResult(Cause.SNOOZED, error=text, delay_ms=UNPARKED_DELAY_MS, park_reason=PARK_REASON)

    def _has_waited(self, key: tuple[bytes, int]) -> bool:
        with self._lock:
            now_s = self._now_s()
            seen = self._first_seen_s
            while seen and now_s - next(iter(seen.values())) > REMEMBERED_S:
                seen.popitem(last=False)
            if key not in seen:
                if len(seen) < REMEMBERED_MAX:
                    seen[key] = now_s
                return False
            if now_s - seen[key] < WAIT_S:
                return False
            del seen[key]
            return True
