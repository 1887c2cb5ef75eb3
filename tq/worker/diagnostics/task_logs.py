"""Keeps the last lines that each running attempt has logged, in case it fails.

A task that logs nothing pays nothing. Records are observed in `Logger.callHandlers`, as Sentry does. Another
handler would miss loggers that do not propagate, be removed by `dictConfig` and Celery, and switch off
`basicConfig` and `lastResort`. A record factory would see records before the application redacts them.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Iterable

from tq.app.context import CURRENT, TaskContext
from tq.app.definition import Registry
from tq.task import LOG_CHARS_MAX, LOG_LINES_MAX
from tq.telemetry.task_logger import TaskLogger
from tq.worker.diagnostics.crash_file import CrashRecorder

LINE_CHARS_MAX = 1_000


class _Capture:
    """Process-wide, like `logging` itself."""

    is_installed = False
    copy: tuple[CrashRecorder, Registry] | None = None


def capture_task_logs(registry: Registry | None = None, recorder: CrashRecorder | None = None) -> None:
    """Start keeping lines on each task's context and, unless the task is encrypted, in the recorder."""
    if recorder is not None and registry is not None:
        _Capture.copy = recorder, registry
    if _Capture.is_installed:
        return
    _Capture.is_installed = True
    call_handlers = logging.Logger.callHandlers

    def call_handlers_and_keep(self: logging.Logger, record: logging.LogRecord) -> None:
        call_handlers(self, record)
        if CURRENT.get(None) is not None:
            keep_line(record.levelname, record.name, _message_of(record))

    logging.Logger.callHandlers = call_handlers_and_keep  # type: ignore[method-assign]
    TaskLogger.observer = keep_line


def keep_line(level: str, source: str, message: str) -> None:
    """Add a line to those of the current task, if there is one."""
    if not _Capture.is_installed or (context := CURRENT.get(None)) is None:
        return
    now_ms = time.time_ns() // 1_000_000
    stamp = f"{time.strftime('%H:%M:%S', time.gmtime(now_ms // 1000))}.{now_ms % 1000:03}Z"
    line = f"{stamp} {level} {source}: {message[:LINE_CHARS_MAX]}".replace("\n", "\\n").replace("\r", "\\r")
    if len(line) > LINE_CHARS_MAX:
        line = f"{line[: LINE_CHARS_MAX - 1]}…"
    if context.log_lines is None:
        context.log_lines = deque(maxlen=LOG_LINES_MAX)
    context.log_lines.append(line)
    if _Capture.copy is not None:
        (recorder, registry), delivery = _Capture.copy, context.delivery
        if (definition := registry.find(delivery.task_type)) is not None and definition.encryption is None:
            recorder.add_line(delivery.task_id, delivery.token, line)


def logs_of(context: TaskContext) -> str:
    """Thread-safe."""
    return "" if context.log_lines is None else join_lines(context.log_lines.copy())


def join_lines(lines: Iterable[str]) -> str:
    """Return the last lines that fit both bounds, with `?` for lone surrogates."""
    text = "\n".join(deque(lines, maxlen=LOG_LINES_MAX))
    if len(text) > LOG_CHARS_MAX:
        text = text[-LOG_CHARS_MAX - 1 :].partition("\n")[2]
    return text.encode("utf-8", "replace").decode()


def _message_of(record: logging.LogRecord) -> str:
    try:
        error = record.exc_info[1] if record.exc_info else None
        message = record.getMessage()
        return message if error is None else f"{message} ({type(error).__name__}: {error})"
    except Exception:  # noqa: BLE001  arguments that do not fit the format, or any __str__
        return record.msg if isinstance(record.msg, str) else "a record that cannot be formatted"
