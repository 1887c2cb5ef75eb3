"""Checks and controls the `celery worker` of this process."""

import logging
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any

from celery.concurrency.base import BasePool
from celery.exceptions import ImproperlyConfigured

from tq.client.role import declare_worker_process
from tq.integrations.celery.endpoint import is_tq_url
from tq.integrations.celery.results.recorder import POLL_SECONDS, EndingRecorder
from tq.integrations.celery.settings import check_settings

log = logging.getLogger("tq.celery")
_workers: list[weakref.ref[Any]] = []
"""The Celery worker of this process, if it uses tq."""


def on_worker_init(sender: Any, **_: Any) -> None:
    from celery.worker import WorkController  # deferred: producers do not need it

    declare_worker_process()
    conf = sender.app.conf
    if isinstance(sender, WorkController) and is_tq_url(conf.broker_read_url or conf.broker_url):
        _workers[:] = [weakref.ref(sender)]
        with _refusing_to_start():
            check_settings(sender.app)


def node_name() -> str:
    """The worker's name, or "" in a program that only uses kombu."""
    worker = _worker()
    return "" if worker is None else str(worker.hostname)


def pool_size_for(callback: Callable[..., object]) -> int:
    """Return the size of the pool that runs a kombu consumer's messages, or 0 if it is another consumer."""
    worker = _worker()
    task_consumer = getattr(getattr(worker, "consumer", None), "task_consumer", None)
    if task_consumer is None or getattr(callback, "__self__", None) is not task_consumer:
        return 0
    return int(getattr(worker, "max_concurrency", None) or worker.pool.limit or 1)


def record_endings(queues: Callable[[], Collection[str]]) -> Any:
    """Start storing Celery results for the tasks that the broker ends, on the worker's timer.

    Returns the timer's entry, which can be cancelled. See `EndingRecorder`.
    """
    worker = _worker()
    return worker.timer.call_repeatedly(POLL_SECONDS, EndingRecorder(worker.app, queues).poll)


def shut_down() -> None:
    """Start Celery's warm shutdown, which lets running tasks finish."""
    if (worker := _worker()) is not None:
        log.warning("the broker asked this worker to drain")
        worker.state.should_stop = 0


def terminate(request: Any) -> None:
    """Stop a running request if the pool can. One that has not started is revoked when its turn comes."""
    worker = _worker()
    if request.time_start and worker and worker.pool.terminate_job.__func__ is not BasePool.terminate_job:
        request.terminate(worker.pool)


@contextmanager
def _refusing_to_start() -> Iterator[None]:
    try:
        yield
    except ImproperlyConfigured as error:
        raise SystemExit(f"tq: {error}") from None  # Celery only logs a signal handler's Exception


def _worker() -> Any:
    return _workers[0]() if _workers else None
