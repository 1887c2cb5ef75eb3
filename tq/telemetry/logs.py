"""Structured logging, with one event per line, and rate limiting of repeated events.

    log = get_logger("broker")
    log.info("ready", "broker is ready", addresses={"tcp": "127.0.0.1:6379"})

- A call below the configured level costs one comparison.
- Fields named in WITHHELD are redacted at any depth, to keep payloads and secrets out of logs.
- Logging never raises. A line that cannot be written is counted and dropped.
- Loggers can be created before `configure`. Until then, warnings and errors go to stderr as text, which suits
  programs that only use the client.
"""

import json
import logging
import math
import os
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, time
from decimal import Decimal
from itertools import islice
from pathlib import PurePath
from traceback import format_exception
from types import TracebackType
from typing import Any, Literal, TextIO
from uuid import UUID

from tq.clock import Clock, SystemClock
from tq.model import ids

LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40, "critical": 50}
"""The level names that `configure` accepts, with their `logging` numbers."""
FORMATS = ("text", "json")
_SHORT_TEXT, _DEV_TEXT = "short text", "dev text"
"""The formats of `--dev`, on a terminal and elsewhere."""
_OBVIOUS = ("worker_id", "task_type", "task_id", "attempt", "queue", "cause", "delay_ms", "duration_ms")
"""The fields that a short log line, as under `--dev`, leaves out or shows in its own way."""

WITHHELD = frozenset(
    {"payload", "payload_json", "result", "token", "api_key", "password", "secret", "authorization"}
)
DEPTH_MAX = 4
"""How deep a logged value is followed. Deeper values are logged as their repr."""
ITEMS_MAX = 100
"""The most items that are logged of a list or map."""
TEXT_CHARS_MAX = 16 * 1024
"""The most characters that are logged of a string."""

STANDARD_FIELDS = ("timestamp", "level", "message", "event", "component")

Level = Literal["debug", "info", "warning", "error", "critical"]


class Logger:
    """The logger of one component. Cheap to create and thread-safe."""

    __slots__ = ("_component", "_fields")

    def __init__(self, component: str, fields: Mapping[str, object]) -> None:
        self._component = component
        self._fields = fields

    def bind(self, **fields: object) -> Logger:
        """Return a logger that adds these fields to every line."""
        return Logger(self._component, {**self._fields, **fields})

    def is_enabled(self, level: Level) -> bool:
        """Whether this level is logged. Use it to skip computing expensive fields."""
        return LEVELS[level] >= _output.level

    def debug(self, event: str, message: str = "", /, **fields: object) -> None:
        if _output.level <= 10:
            self.emit("debug", event, message, fields)

    def info(self, event: str, message: str = "", /, **fields: object) -> None:
        if _output.level <= 20:
            self.emit("info", event, message, fields)

    def warning(self, event: str, message: str = "", /, **fields: object) -> None:
        if _output.level <= 30:
            self.emit("warning", event, message, fields)

    def error(self, event: str, message: str = "", /, **fields: object) -> None:
        """Log an error. exc_info=True, or an exception, adds the traceback as the field `exception`."""
        if _output.level <= 40:
            self.emit("error", event, message, fields)

    def critical(self, event: str, message: str = "", /, **fields: object) -> None:
        if _output.level <= 50:
            self.emit("critical", event, message, fields)

    def emit(self, level: str, event: str, message: str, fields: Mapping[str, object]) -> None:
        """Write a line regardless of the configured level."""
        _output.write(event, self._line(level, message or event, fields))

    def emit_json(self, level: str, event: str, message: str, fields: Mapping[str, object]) -> None:
        """Write a line as JSON, regardless of the configured level and format."""
        _output.write(event, self._line(level, message, fields), as_json=True)

    def _line(self, level: str, message: str, fields: Mapping[str, object]) -> dict[str, object]:
        line = {**self._fields, **fields}
        line.update(level=level, message=message, component=self._component)
        line.pop("event", None)
        return line


def level_name(number: int) -> Level:
    """Round a `logging` level down to a named one."""
    names: tuple[Level, ...] = ("critical", "error", "warning", "info")
    return next((name for name in names if number >= LEVELS[name]), "debug")


def get_logger(component: str) -> Logger:
    """Return a logger whose lines have this `component` field."""
    return Logger(component, {})


def default_format() -> str:
    """Return the format to use unless one is set: text if stdout is a terminal, and otherwise JSON."""
    return "text" if os.isatty(1) else "json"


def shortened(format: str) -> str:
    """Return the format to `configure` under `--dev`. Text on a terminal has short lines."""
    return format if format != "text" else _SHORT_TEXT if os.isatty(1) else _DEV_TEXT


def is_dev() -> bool:
    """Whether this process logs for `--dev`, which also tells of each step, wait and result."""
    return _output.format in (_SHORT_TEXT, _DEV_TEXT)


def configure(level: str, format: str, stream: TextIO | None = None, *, clock: Clock | None = None) -> None:
    """Configure logging for the process, replacing any earlier configuration.

    `stream` defaults to stdout. Python warnings, and `logging` records at WARNING and above, are written in
    the same format with the logger's name as the component. Raises ValueError for a level not in LEVELS or a
    format not in FORMATS.
    """
    if level not in LEVELS:
        raise ValueError(f"log level {level!r} is not one of {', '.join(LEVELS)}")
    if format not in (*FORMATS, _SHORT_TEXT, _DEV_TEXT):
        raise ValueError(f"log format {format!r} is not one of {', '.join(FORMATS)}")
    stream = stream or sys.stdout
    # A worker wraps stdout to log what tasks print. Logging into that wrapper would recurse.
    _output.open(LEVELS[level], format, getattr(stream, "unwrapped", stream), clock or SystemClock())
    _take_over_standard_logging(LEVELS[level])


class _Sink:
    """Writes rendered lines to a stream that may fail or close."""

    def __init__(self, stream: TextIO) -> None:
        self._stream: TextIO | None = stream
        self._encoding = getattr(stream, "encoding", None) or "utf-8"

    def write(self, line: str) -> None:
        if self._stream is None:
            return
        try:
            # Escape characters that the stream cannot encode.
            text = line.encode(self._encoding, "backslashreplace").decode(self._encoding)
            # A worker wraps `write` to keep what tasks print, and keeps their log lines by other means.
            write = getattr(self._stream.write, "__wrapped__", self._stream.write)
            # A single write keeps lines from different threads apart.
            write(text + "\n")
            self._stream.flush()
        except BrokenPipeError, ValueError:
            # Permanent failure: the reader exited, or the file is closed (ValueError).
            self._detach()
        except OSError:
            pass  # possibly temporary, such as a full disk or pipe

    def _detach(self) -> None:
        stream, self._stream = self._stream, None
        try:
            # Python flushes stdout at exit, and a broken pipe would change the exit code to 120.
            descriptor = stream.fileno() if stream else -1
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, descriptor)
            os.close(null)
        except OSError, ValueError:
            # Not a real file, or already closed, so there is nothing to flush.
            return


class _LogOutput:
    """The process-wide log level and destination."""

    def __init__(self) -> None:
        self.level = LEVELS["warning"]
        self._sink: _Sink | None = None
        self._clock: Clock = SystemClock()
        self.format = "text"
        self._stderr: TextIO | None = None
        """The stream in use until `configure`. Test runners replace `sys.stderr`, and close the old one."""

    def open(self, level: int, format: str, stream: TextIO, clock: Clock) -> None:
        self._sink = _Sink(stream)
        self._clock = clock
        self.format = format
        self._stderr = None
        self.level = level

    def write(self, event: str, line: dict[str, object], *, as_json: bool = False) -> None:
        stderr = getattr(sys.stderr, "unwrapped", sys.stderr)
        if self._sink is None or self._stderr not in (None, stderr):
            self._sink = _Sink(stderr)
            self._stderr = stderr
        line = {**line, "event": event, "timestamp": iso_time(self._clock.now_ms())}
        if traceback := _format_traceback(line.pop("exc_info", None)):
            line["exception"] = traceback
        render = _RENDERERS["json" if as_json else self.format]
        self._sink.write(render(_normalize(line)))


_output = _LogOutput()


def iso_time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _format_traceback(exc_info: object) -> str:
    """Format an exception, a result of `sys.exc_info`, or for any other true value the current exception."""
    match exc_info:
        case BaseException():
            lines = format_exception(exc_info)
        case (type(), BaseException() as error, TracebackType() | None as traceback):
            lines = format_exception(type(error), error, traceback)
        case _:
            current = sys.exception() if exc_info else None
            lines = [] if current is None else format_exception(current)
    return "".join(lines).removesuffix("\n")


def _normalize(line: Mapping[str, object]) -> dict[str, object]:
    """Convert values to JSON types, redact fields and put the standard fields first."""
    rest = {key: value for key, value in line.items() if key not in STANDARD_FIELDS}
    return {key: _plain(line[key], key, DEPTH_MAX) for key in STANDARD_FIELDS} | _plain_map(rest, DEPTH_MAX)


def _plain_map(fields: Mapping[Any, object], depth: int) -> dict[str, object]:
    kept = [(str(key), value) for key, value in fields.items() if str(key).lower() not in WITHHELD]
    shown = {key: _plain(value, key, depth - 1) for key, value in kept[:ITEMS_MAX]}
    if len(kept) > ITEMS_MAX:
        shown["..."] = f"{len(kept) - ITEMS_MAX} more"
    return shown


def _plain(value: object, key: str, depth: int) -> object:
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, str):
        return _truncate(value)
    if isinstance(value, float):
        # JSON has no NaN or infinity, and many log parsers reject them.
        return value if math.isfinite(value) else str(value)
    if isinstance(value, bytes):
        return (
            ids.to_text(value)
            if len(value) == ids.ID_BYTES and key.endswith("_id")
            else _truncate(value.hex())
        )
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | Decimal | PurePath):
        return _truncate(str(value))
    if isinstance(value, BaseException):
        return _truncate(f"{type(value).__name__}: {value}")
    if isinstance(value, Mapping) and depth > 0:
        return _plain_map(value, depth)
    if isinstance(value, list | tuple | set | frozenset) and depth > 0:
        return _plain_list(list(value), key, depth)
    return _truncate(_repr(value))


def _plain_list(values: list[object], key: str, depth: int) -> list[object]:
    key = key.removesuffix("s")
    shown = [_plain(value, key, depth - 1) for value in values[:ITEMS_MAX]]
    return shown if len(values) <= ITEMS_MAX else [*shown, f"... {len(values) - ITEMS_MAX} more"]


def _repr(value: object) -> str:
    try:
        return repr(value)
    except Exception:  # noqa: BLE001  logging must survive any __repr__
        return f"<{type(value).__name__} whose repr fails>"


def _truncate(text: str) -> str:
    return (
        text
        if len(text) <= TEXT_CHARS_MAX
        else f"{text[:TEXT_CHARS_MAX]}... {len(text) - TEXT_CHARS_MAX} more"
    )


def _as_text(line: dict[str, object]) -> str:
    """Render as `12:00:00.123Z INFO    broker: broker is ready [ready] addresses={...}`."""
    timestamp, level, message, event, component = (str(line[key]) for key in STANDARD_FIELDS)
    fields = "".join(
        f" {_text_value(key)}={_text_value(value)}"
        for key, value in line.items()
        if key not in (*STANDARD_FIELDS, "exception")
    )
    text = f"{timestamp} {level.upper():<8} {component}: {message} [{event}]{fields}"
    # A traceback quotes messages, so it is indented: only an event starts in the first column.
    traceback = str(line["exception"]).rstrip("\n").split("\n") if line.get("exception") else ()
    return "\n    ".join(map(_escape, (text, *traceback)))


def _as_short_text(line: dict[str, object]) -> str:
    """Render as `12:00:00 …a1b2c3d4 shop.bill ran step 'x'`. Only a warning or an error names its event."""
    timestamp, level, message, event, _ = (str(line[key]) for key in STANDARD_FIELDS)
    words = [timestamp.partition("T")[2][:8]]
    if "task_id" in line:
        words.append(f"…{str(line['task_id'])[-8:]}")
    words += [message] if level == "info" else [level.upper(), message, f"[{event}]"]
    shown = (key for key in line if key not in (*STANDARD_FIELDS, *_OBVIOUS, "exception"))
    words += [f"{_text_value(key)}={_text_value(line[key])}" for key in shown]
    error = str(line.get("exception") or "").rstrip("\n")
    summary, start, rest = error.partition("\n\nTraceback (most recent call last):")
    if start and rest.endswith(summary):
        error = start.lstrip() + rest
    return "\n    ".join(map(_escape, (" ".join(words), *error.split("\n")[: None if error else 0])))


_RENDERERS: dict[str, Callable[[dict[str, object]], str]] = {
    "json": json.dumps,
    "text": _as_text,
    _SHORT_TEXT: _as_short_text,
    _DEV_TEXT: _as_text,
}


def _escape(text: str) -> str:
    """Escape line breaks and control characters, with which a text could forge a line or drive a terminal."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() or each == "\t" else ascii(each)[1:-1] for each in text)


def _text_value(value: object) -> str:
    return (
        value
        if isinstance(value, str) and value and value.isprintable() and " " not in value
        else json.dumps(value)
    )


class StandardLogHandler(logging.Handler):
    """Writes standard `logging` records in tq's format."""

    def emit(self, record: logging.LogRecord) -> None:
        if isinstance(record.args, tuple):
            # grpcio logs undecodable headers verbatim, and one may be an API key.
            record.args = tuple(map(_withheld, record.args))
        try:
            message = record.getMessage()
        except TypeError, ValueError, KeyError:
            message = str(record.msg)
        fields = self.fields(record)
        if record.exc_info:
            fields["exc_info"] = record.exc_info
        get_logger(record.name).emit(level_name(record.levelno), "library_log", message, fields)

    def fields(self, record: logging.LogRecord) -> dict[str, object]:
        """Return additional fields for the record's line."""
        return {}


def _withheld(value: object) -> object:
    """Redact bytes, whose content may be secret."""
    return f"<{len(value)} bytes>" if isinstance(value, bytes | bytearray) else value


def _take_over_standard_logging(level: int) -> None:
    root = logging.getLogger()
    for handler in [each for each in root.handlers if isinstance(each, StandardLogHandler)]:
        root.removeHandler(handler)
    # Library records below WARNING are noise for operators.
    root.addHandler(StandardLogHandler(max(level, logging.WARNING)))
    logging.captureWarnings(True)


LINES_MAX = 10
"""The most lines that `LogThrottle` logs for one event in one time window."""
WINDOW_MS = 1_000
KINDS_MAX = 20
"""The most kinds that a summary of withheld lines names. The rest are counted as `other`."""

ThrottledLevel = Literal["info", "warning", "error"]


class LogThrottle:
    """Limits each event to `lines_max` lines per window and logs a count of the rest.

    Not thread-safe. The owner must call `tick` periodically, and `flush` at the end.
    """

    def __init__(self, log: Logger, now_ms: int, lines_max: int = LINES_MAX) -> None:
        """Create a throttle with nothing counted. `now_ms` is monotonic time."""
        self._log = log
        self._lines_max = lines_max
        self._since_ms = now_ms
        self._written: Counter[str] = Counter()
        self._withheld: dict[tuple[ThrottledLevel, str], Counter[str]] = {}

    def allows(self, level: ThrottledLevel, event: str, kind: str) -> bool:
        """Whether to log this line. If not, it is counted under `kind`, such as its task type."""
        if self._written[event] < self._lines_max:
            self._written[event] += 1
            return True
        counts = self._withheld.setdefault((level, event), Counter())
        counts[kind if kind in counts or len(counts) < KINDS_MAX else "other"] += 1
        return False

    def tick(self, now_ms: int) -> None:
        if now_ms - self._since_ms >= WINDOW_MS:
            self.flush(now_ms)

    def flush(self, now_ms: int) -> None:
        """Log how many lines were withheld, and start a new window."""
        window_ms, self._since_ms = now_ms - self._since_ms, now_ms
        self._written.clear()
        withheld, self._withheld = self._withheld, {}
        for (level, event), counts in withheld.items():
            log_withheld(self._log, level, event, counts, window_ms)


def log_withheld(
    log: Logger, level: ThrottledLevel, event: str, counts: Mapping[str, int], window_ms: int
) -> None:
    """Log the summary of an event's withheld lines, which are counted by kind."""
    count, kinds = sum(counts.values()), Counter(dict(islice(counts.items(), KINDS_MAX)))
    if others := count - kinds.total():
        kinds["other"] += others
    text = f"{count} more lines of {event} within {window_ms / 1000:.1f} s"
    write = log.error if level == "error" else log.warning if level == "warning" else log.info
    write("lines_withheld", text, withheld=event, count=count, kinds=dict(kinds))
