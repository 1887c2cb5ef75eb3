"""Sends what a process prints to a logger of the application, in addition to the worker's own capture."""

import logging
import sys
from collections.abc import Iterable
from contextvars import ContextVar
from functools import cache
from typing import Any, TextIO

from tq.worker.diagnostics.task_logs import COPIED_TO
from tq.worker.output.capture import is_printed_by_application

_IS_LOGGING = ContextVar("tq_is_logging", default=False)
"""Whether what is written now comes from `logging`. Redirecting that would repeat it, perhaps forever."""


def redirect_output(logger: logging.Logger, level: int) -> None:
    """Make each write to `sys.stdout` and `sys.stderr` a record of `logger`. Call from a startup hook.

    The text still appears once in the worker's output and in a failed attempt's logs. It appears as a log
    record if your application has a console handler that prints the record, and otherwise as ordinary output.
    """
    _mark_handlers()
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None:
            inner = stream.redirected if isinstance(stream, _RedirectedStream) else stream
            setattr(sys, name, _RedirectedStream(inner, logger, level))


@cache
def _mark_handlers() -> None:
    """Make `logging`'s handlers mark their output.

    `Handler.handle` is wrapped because a QueueListener calls it too, in a thread of its own.
    """
    handle = logging.Handler.handle

    def handle_marked(self: logging.Handler, record: logging.LogRecord) -> Any:
        token = _IS_LOGGING.set(True)
        try:
            return handle(self, record)
        finally:
            _IS_LOGGING.reset(token)

    logging.Handler.handle = handle_marked  # type: ignore[method-assign]


class _RedirectedStream:
    def __init__(self, stream: TextIO, logger: logging.Logger, level: int) -> None:
        self.redirected = stream
        self._logger = logger
        self._level = level

    def write(self, text: str) -> int:
        """Log the written text.

        Bytes must fail as they do on any text stream, which is how Click recognizes one.
        """
        logger, level = self._logger, self._level
        if _IS_LOGGING.get() or not isinstance(text, str) or not logger.isEnabledFor(level):
            return self.redirected.write(text)
        is_printed = is_printed_by_application(logger, level)
        count = len(text) if is_printed else self.redirected.write(text)
        if message := text.rstrip("\n"):
            is_logging, copied_to = _IS_LOGGING.set(True), COPIED_TO.set("" if is_printed else logger.name)
            try:
                logger.log(level, message)
            finally:
                COPIED_TO.reset(copied_to)
                _IS_LOGGING.reset(is_logging)
        return count

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.redirected, name)
