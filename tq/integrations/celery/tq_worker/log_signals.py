"""Sends Celery's logging signals and redirects output as its settings say.

Records still go to tq's log, unless the application prints them itself.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from celery import signals
from celery.utils.log import LoggingProxy

from tq.worker.framework import redirect_output

REDIRECTED = "celery.redirected"
_VERBOSE_LOGGERS = ("celery.app.trace", "celery.worker.strategy")
"""The loggers that log every task at the info level, which is tq's default but not Celery's."""


def set_up_logging(app: Any) -> bool:
    """Set up logging, and return whether the application has taken charge with a `setup_logging` receiver."""
    root, conf = logging.getLogger(), app.conf
    details = {"sender": None, "loglevel": root.level, "logfile": None, "colorize": False}
    is_custom = bool(signals.setup_logging.send(format=conf.worker_log_format, **details))
    if not is_custom:
        with worker_log_handler():  # receivers expect the logger to have one
            handlers = list(root.handlers)
            signals.after_setup_logger.send(logger=root, format=conf.worker_log_format, **details)
        if signals.after_setup_task_logger.receivers:
            # As in Celery, so that a handler which is added to both loggers gets each record once.
            logger = logging.getLogger("celery.task")
            own = [each for each in logger.handlers if not isinstance(each, logging.NullHandler)]
            logger.handlers, logger.propagate = own or handlers, False
            signals.after_setup_task_logger.send(logger=logger, format=conf.worker_task_log_format, **details)
    for logger in map(logging.getLogger, _VERBOSE_LOGGERS):
        if not logger.level and logger.getEffectiveLevel() == logging.INFO:
            logger.setLevel(logging.WARNING)
    return is_custom


def prepare_redirection(app: Any) -> Callable[[], None]:
    """Return the startup hook that redirects output. It replaces the application's own use of Celery's."""
    for name in ("stdout", "stderr"):
        if isinstance(getattr(sys, name), LoggingProxy):
            setattr(sys, name, getattr(sys, f"__{name}__"))
    level = redirection_level(app.conf) or logging.WARNING
    return partial(redirect_output, logging.getLogger(REDIRECTED), level)


def redirection_level(conf: Any) -> int | None:
    """Return the log level of redirected output, or None if the setting names none.

    Without one, the logger's applies, as in Celery.
    """
    level = conf.worker_redirect_stdouts_level or logging.getLogger(REDIRECTED).level or logging.ERROR
    return level if isinstance(level, int) else logging.getLevelNamesMapping().get(str(level).upper())


def celery_logs_successes() -> bool:
    return logging.getLogger("celery.app.trace").isEnabledFor(logging.INFO)


@contextmanager
def worker_log_handler() -> Iterator[None]:
    """Put tq's handler on the root logger for a block.

    While the application loads, that handler is only `logging.lastResort`.
    """
    root, handler = logging.getLogger(), logging.lastResort or logging.NullHandler()
    root.addHandler(handler)
    try:
        yield
    finally:
        root.removeHandler(handler)
