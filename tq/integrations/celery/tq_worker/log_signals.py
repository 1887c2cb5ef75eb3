"""Sends Celery's logging signals. Records still go to tq's log unless the application prints them itself."""

from __future__ import annotations

import logging
from typing import Any

from celery import signals

_VERBOSE_LOGGERS = ("celery.app.trace", "celery.worker.strategy")
"""They log every task at the info level, which is tq's default but not Celery's."""


def set_up_logging(app: Any) -> None:
    root = logging.getLogger()
    details = {"sender": None, "loglevel": root.level, "logfile": None, "colorize": False}
    own = [handler for handler in root.handlers if type(handler).__module__.startswith("tq.")]
    # `logging.basicConfig` in a receiver does nothing while the root logger has a handler.
    root.handlers = [handler for handler in root.handlers if handler not in own]
    is_set_up = signals.setup_logging.send(format=app.conf.worker_log_format, **details)
    root.handlers += own
    if not is_set_up:
        handlers = list(root.handlers)
        signals.after_setup_logger.send(logger=root, format=app.conf.worker_log_format, **details)
        if signals.after_setup_task_logger.receivers:
            # As in Celery, so that a handler which is added to both loggers gets each record once.
            logger = logging.getLogger("celery.task")
            logger.handlers, logger.propagate = logger.handlers or handlers, False
            signals.after_setup_task_logger.send(
                logger=logger, format=app.conf.worker_task_log_format, **details
            )
    for logger in map(logging.getLogger, _VERBOSE_LOGGERS):
        if not logger.level and logger.getEffectiveLevel() == logging.INFO:
            logger.setLevel(logging.WARNING)
