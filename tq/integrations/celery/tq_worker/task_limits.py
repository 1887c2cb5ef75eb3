"""Celery's time limits and rate limits under `tq-worker`."""

import logging
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import signals
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celery.utils.time import rate

from tq import Client
from tq.clock import sleep_interruptibly
from tq.worker.framework import TaskContext

BACKSTOP_SECONDS = 5.0
"""How long after its hard limit tq stops a task, in case it holds the GIL and the timer cannot run."""
POLL_SECONDS = 0.1
"""How often a task that waits for its rate limit checks whether it must stop."""
SLOT_SLACK_SECONDS = 5.0

log = logging.getLogger("tq.celery")
_NO_LIMITS = nullcontext()
_warned_tasks: set[str] = set()


def enforce_time_limits(request: Any, context: TaskContext) -> AbstractContextManager[None]:
    """Apply the request's limits to a block. A soft limit is a signal, so it needs the main thread."""
    hard_s, soft_s = request.time_limits
    hard_s, soft_s = hard_s or request.task.time_limit, soft_s or request.task.soft_time_limit
    if soft_s and threading.current_thread() is not threading.main_thread():
        soft_s = None
        if request.type not in _warned_tasks:
            _warned_tasks.add(request.type)
            log.warning("the soft time limit of %s is ignored under --kind thread", request.type)
    return _limited(request, context, hard_s, soft_s) if hard_s or soft_s else _NO_LIMITS


def wait_for_rate_limit(client: Client, node_name: str, task: Any, context: TaskContext) -> None:
    """Wait until a Celery task's `rate_limit` allows a start.

    A worker's processes share the limit by sealing one field of the key-value store per time slot.
    """
    if not (per_second := rate(task.rate_limit)):
        return
    key, slot = f"celery:rate:{node_name}:{task.name}", int(time.time() * per_second)
    while True:
        ttl_s = max((slot + 1) / per_second - time.time(), 0) + SLOT_SLACK_SECONDS
        if client.kv.put(key, b"", field=str(slot), ttl=ttl_s, seal=True).written:
            break
        slot = max(slot + 1, int(time.time() * per_second))
    while (left_s := slot / per_second - time.time()) > 0:
        sleep_interruptibly(min(left_s, POLL_SECONDS))
        context.check_cancelled()


@contextmanager
def _limited(
    request: Any, context: TaskContext, hard_s: float | None, soft_s: float | None
) -> Iterator[None]:
    is_running = True
    ending = threading.Lock()

    def on_signal(*_: object) -> None:
        if is_running:
            raise SoftTimeLimitExceeded

    def on_soft_limit() -> None:
        request.on_timeout(True, soft_s)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    def on_hard_limit() -> None:
        with ending:
            if is_running:
                try:
                    _report_hard_limit(request, hard_s)
                finally:
                    context.extend(0.001)  # the worker kills the child or interrupts the thread

    timers = []
    if soft_s:
        signal.signal(signal.SIGUSR1, on_signal)
        timers.append(threading.Timer(soft_s, on_soft_limit))
    if hard_s:
        context.extend(hard_s + BACKSTOP_SECONDS)
        timers.append(threading.Timer(hard_s, on_hard_limit))
    try:
        for timer in timers:
            timer.daemon = True
            timer.start()
        yield
    finally:
        with ending:
            is_running = False
        for timer in timers:
            timer.cancel()


def _report_hard_limit(request: Any, hard_s: float | None) -> None:
    """Call both hooks, as the prefork pool does, but store and announce the failure only once.

    `on_timeout` stores it and calls the error callbacks. Only newer Celery releases also announce it there.
    """
    is_announced = False

    def on_announced(task_id: str, **_: Any) -> None:
        nonlocal is_announced
        is_announced = is_announced or task_id == request.id

    signals.task_failure.connect(on_announced, weak=False)
    try:
        request.on_timeout(False, hard_s)
    finally:
        signals.task_failure.disconnect(on_announced)
    try:
        raise TimeLimitExceeded(hard_s)
    except TimeLimitExceeded as error:
        info = ExceptionInfo()
        request.on_failure(info, send_failed_event=not is_announced, return_ok=True)
        if not is_announced:
            signals.task_failure.send(
                sender=request.task,
                task_id=request.id,
                exception=error,
                args=request.args,
                kwargs=request.kwargs,
                traceback=info.traceback,
                einfo=info,
            )
