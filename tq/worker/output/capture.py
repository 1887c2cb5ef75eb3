"""Routes the application's `logging` records and `print` output into the worker's log."""

import io
import logging
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TextIO

from tq.app.running import RUNNING, RunningTask
from tq.model.metadata import log_fields
from tq.telemetry import logs
from tq.worker.diagnostics.command_output import note_own_streams
from tq.worker.diagnostics.task_logs import COPIED_TO, finish_logs, keep_text, record_unfinished

PARTIAL_LINES_MAX = 10_000
"""The most attempts whose unfinished line of output is buffered.

Beyond that, output is logged without waiting for the newline.
"""
_RECORD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}

_partial_lines: dict[RunningTask, str] = {}


@contextmanager
def application_logging(level: str, log_format: str) -> Iterator[None]:
    """Configure the process's output around the import of the application.

    The root logger has no handler during the import, because `logging.basicConfig` would then do nothing.
    """
    note_own_streams()
    logs.configure(level, log_format)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    root, handler = logging.getLogger(), _ApplicationHandler(logs.LEVELS[level])
    root.handlers = [each for each in root.handlers if not isinstance(each, logs.StandardLogHandler)]
    root.setLevel(logs.LEVELS[level])
    # The warnings logger adds a NullHandler to itself, so `lastResort` would not see its records.
    warnings = logging.getLogger("py.warnings")
    warnings.addHandler(handler)
    last_resort, logging.lastResort = logging.lastResort, handler
    try:
        yield
    finally:
        logging.lastResort = last_resort
        warnings.removeHandler(handler)
        root.handlers = [*(each for each in root.handlers if not _is_replaceable(each)), handler]
        sys.stdout = _TaskStdout(sys.stdout)


def end_task_output(context: RunningTask) -> None:
    """Stop capturing a task's output.

    Call when the handler has returned. Code that it has left running no longer logs in its name.
    """
    if _partial_lines:
        _log_partial_line(context)
    if context.unfinished_lines is not None:  # it has printed, or started a command
        finish_logs(context)
    context.has_ended = True


def is_printed_by_application(logger: logging.Logger | None, level: int) -> bool:
    """Whether the logger's records of this level reach a console handler."""
    while logger is not None:
        if any(_is_console(each) and level >= each.level for each in logger.handlers):
            return True
        logger = logger.parent if logger.propagate else None
    return False


def _log_partial_line(context: RunningTask) -> None:
    """Log whatever the attempt printed without a final newline."""
    if text := _partial_lines.pop(context, ""):
        _log_output(context, text)


class _ApplicationHandler(logs.StandardLogHandler):
    """Writes the application's log records to the worker's log, with their `extra` and the running task.

    It skips the records that the application prints itself.
    """

    def emit(self, record: logging.LogRecord) -> None:
        is_copy = record.name == COPIED_TO.get()
        if not is_copy and not is_printed_by_application(logging.getLogger(record.name), record.levelno):
            super().emit(record)

    def fields(self, record: logging.LogRecord) -> dict[str, object]:
        extra = {
            f"extra_{name}" if name in logs.STANDARD_FIELDS else str(name): value
            for name, value in vars(record).items()
            if name not in _RECORD_ATTRIBUTES
        }
        context = RUNNING.get(None)
        if context is None or context.has_ended:
            return extra
        return log_fields(context.delivery.metadata) | extra | _task_fields(context)


class _TaskStdout:
    """Replaces `sys.stdout`. Lines written by a task become log events; other writes pass through."""

    def __init__(self, stream: TextIO) -> None:
        self.unwrapped = stream

    def write(self, text: str) -> int:
        context = RUNNING.get(None)
        if context is None or context.has_ended:
            return self.unwrapped.write(text)
        keep_text(context, "stdout", text)
        *lines, rest = (_partial_lines.pop(context, "") + text).split("\n")
        for line in lines:
            _log_output(context, line)
        if len(rest) >= logs.TEXT_CHARS_MAX or len(_partial_lines) >= PARTIAL_LINES_MAX:
            _log_output(context, rest)
        elif rest:
            _partial_lines[context] = rest
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def flush(self) -> None:
        if (context := RUNNING.get(None)) is not None:
            _log_partial_line(context)
            record_unfinished(context, "stdout")
        self.unwrapped.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unwrapped, name)


def _log_output(context: RunningTask, line: str) -> None:
    """Log a line that a task has printed, whatever the log level. A long one is split, so nothing is lost."""
    logger, fields = logs.get_logger("task"), _task_fields(context) | log_fields(context.delivery.metadata)
    for start in range(0, len(line), logs.TEXT_CHARS_MAX):
        logger.emit("info", "task_output", line[start : start + logs.TEXT_CHARS_MAX], fields)


def _task_fields(context: RunningTask) -> dict[str, object]:
    return {"task_id": context.task_id, "task_type": context.task_type, "attempt": context.delivery.attempt}


def _is_console(handler: logging.Handler) -> bool:
    consoles = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    return isinstance(handler, logging.StreamHandler) and handler.stream in consoles


def _is_replaceable(handler: logging.Handler) -> bool:
    """Whether this is tq's handler, or a console handler like the one that `basicConfig` creates."""
    is_basic = type(handler) is logging.StreamHandler and type(handler.formatter) is logging.Formatter
    is_default_console = is_basic and _is_console(handler) and not handler.name and not handler.filters
    return is_default_console or isinstance(handler, logs.StandardLogHandler)
