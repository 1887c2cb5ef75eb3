"""Checks and controls the `celery worker` of this process."""

from __future__ import annotations

import logging
import weakref
from typing import Any

from celery.concurrency.base import BasePool
from celery.exceptions import ImproperlyConfigured

from tq.client.role import declare_worker_process
from tq.integrations.celery.endpoint import is_tq_url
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
        try:
            check_settings(sender.app)
        except ImproperlyConfigured as error:
            raise SystemExit(f"tq: {error}") from None  # Celery only logs a signal handler's Exception


def node_name() -> str:
    """The worker's name, or "" in a program that only uses kombu."""
    worker = _worker()
    return "" if worker is None else str(worker.hostname)


def shut_down() -> None:
    """Start a warm shutdown."""
    if (worker := _worker()) is not None:
        log.warning("the broker asked this worker to drain")
        worker.state.should_stop = 0


def terminate(request: Any) -> None:
    """Stop a running request if the pool can. One that has not started is revoked when its turn comes."""
    worker = _worker()
    if request.time_start and worker and worker.pool.terminate_job.__func__ is not BasePool.terminate_job:
        request.terminate(worker.pool)


def _worker() -> Any:
    return _workers[0]() if _workers else None
