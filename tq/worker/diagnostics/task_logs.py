"""Keeps the last lines that each running attempt has logged, in case it fails.

A task that logs nothing pays nothing. Records are observed in `Logger.callHandlers`, as Sentry does. Another
handler would miss loggers that do not propagate, be removed by `dictConfig` and Celery, and switch off
`basicConfig` and `lastResort`. A record factory would see records before the application redacts them.
"""

from __future__ import annotations

import logging
import sys
import time
from collections import deque
from collections.abc import Iterable
from traceback import walk_tb

from tq.app.asyncio_internals import Frame
from tq.app.context import CURRENT, TaskContext
from tq.app.definition import Registry
from tq.task import LOG_CHARS_MAX, LOG_LINES_MAX
from tq.telemetry.task_logger import TaskLogger
from tq.worker.diagnostics.crash_file import CrashRecorder
from tq.worker.diagnostics.stacks import format_frame

LINE_CHARS_MAX = 1_000
LAST_FRAMES_MAX = 5
"""Of a logged exception."""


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
            keep_line(record.levelname, record.name, _message_of(record), record.exc_info)

    logging.Logger.callHandlers = call_handlers_and_keep  # type: ignore[method-assign]
    TaskLogger.observer = keep_line


def keep_line(level: str, source: str, message: str, exc_info: object = None) -> None:
    """Add a line to those of the current task, if there is one. An exception adds a line for each frame."""
    if not _Capture.is_installed or (context := CURRENT.get(None)) is None:
        return
    now_ms = time.time_ns() // 1_000_000
    stamp = f"{time.strftime('%H:%M:%S', time.gmtime(now_ms // 1000))}.{now_ms % 1000:03}Z"
    text = f"{stamp} {level} {source}: {message[:LINE_CHARS_MAX]}"
    if (error := _exception_of(exc_info)) is None:
        lines = [_fit(text)]
    else:
        summary = f" ({_fit(_summary_of(error), LINE_CHARS_MAX // 2)})"
        lines = [_fit(text, LINE_CHARS_MAX - len(summary)) + summary, *map(_fit, _frames_of(error))]
    if context.log_lines is None:
        context.log_lines = deque(maxlen=LOG_LINES_MAX)
    context.log_lines.extend(lines)
    if _Capture.copy is not None:
        (recorder, registry), delivery = _Capture.copy, context.delivery
        if (definition := registry.find(delivery.task_type)) is not None and definition.encryption is None:
            for line in lines:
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


def _fit(text: str, chars_max: int = LINE_CHARS_MAX) -> str:
    line = text.replace("\n", "\\n").replace("\r", "\\r")
    return line if len(line) <= chars_max else f"{line[: chars_max - 1]}…"


def _message_of(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except Exception:  # noqa: BLE001  arguments that do not fit the format, or any __str__
        return record.msg if isinstance(record.msg, str) else "a record that cannot be formatted"


def _exception_of(exc_info: object) -> BaseException | None:
    """Accept what `logging` does. A group stands for its first member, as in a task's error."""
    if isinstance(exc_info, tuple):
        exc_info = exc_info[1] if len(exc_info) > 1 else None
    elif not isinstance(exc_info, BaseException) and exc_info:
        exc_info = sys.exception()
    while isinstance(exc_info, BaseExceptionGroup):
        exc_info = exc_info.exceptions[0]
    return exc_info if isinstance(exc_info, BaseException) else None


def _summary_of(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}"[:LINE_CHARS_MAX]
    except Exception:  # noqa: BLE001  any __str__
        return type(error).__name__


def _frames_of(error: BaseException) -> list[str]:
    """The first frame is kept too, since the last ones may all be a library's."""
    frames = [Frame.of(frame)._replace(line=line or 0) for frame, line in walk_tb(error.__traceback__)]
    first, last = frames[:1], frames[1:][-LAST_FRAMES_MAX:]
    lines = [format_frame(frame, before_source=": ") for frame in first + last]
    if left_out := len(frames) - len(lines):
        lines.insert(1, f"  ... {left_out} frames left out ...")
    return lines
