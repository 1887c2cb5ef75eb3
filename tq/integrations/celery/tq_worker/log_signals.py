"""Sends Celery's logging signals. Records still go to tq's log unless the application prints them itself."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import signals

_VERBOSE_LOGGERS = ("celery.app.trace", "celery.worker.strategy")
"""They log every task at the info level, which is tq's default but not Celery's."""


def set_up_logging(app: Any) -> None:
    root, conf = logging.getLogger(), app.conf
    details = {"sender": None, "loglevel": root.level, "logfile": None, "colorize": False}
    if not signals.setup_logging.send(format=conf.worker_log_format, **details):
        with worker_log_handler():  # receivers expect the logger to have one
            handlers = list(root.handlers)
            signals.after_setup_logger.send(logger=root, format=conf.worker_log_format, **details)
        if signals.after_setup_task_logger.receivers:
            # As in Celery, so that a handler which is added to both loggers gets each record once.
            logger = logging.getLogger("celery.task")
            logger.handlers, logger.propagate = logger.handlers or handlers, False
            signals.after_setup_task_logger.send(logger=logger, format=conf.worker_task_log_format, **details)
    for logger in map(logging.getLogger, _VERBOSE_LOGGERS):
        if not logger.level and logger.getEffectiveLevel() == logging.INFO:
            logger.setLevel(logging.WARNING)


def celery_logs_successes() -> bool:
    return logging.getLogger("celery.app.trace").isEnabledFor(logging.INFO)


@contextmanager
def worker_log_handler() -> Iterator[None]:
    """Put tq's handler on the root logger for a block. While the application loads, it is the last resort."""
    root, handler = logging.getLogger(), logging.lastResort or logging.NullHandler()
    root.addHandler(handler)
    try:
        yield
    finally:
        root.removeHandler(handler)
