"""The logger behind `current().logger`."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, ClassVar

from tq.telemetry.logs import LEVELS, WITHHELD, Logger, level_name


class TaskLogger(Logger):
    """Accepts both `info("event", "message", field=1)` and the calls of a standard `logging.Logger`."""

    __slots__ = ()

    observer: ClassVar[Callable[[str, str, str, object], None] | None] = None
    """A callback through which a worker keeps its tasks' logs.

    It gets each line's level, source, text and `exc_info`.
    """

    def bind(self, **fields: object) -> TaskLogger:
        return TaskLogger(self._component, {**self._fields, **fields})

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802  the name in `logging`
        return self.is_enabled(level_name(level))

    def log(self, level: int, event: object, /, *args: object, **fields: Any) -> None:
        if not self.isEnabledFor(level):
            return
        fields.pop("stacklevel", None)
        if isinstance(fields.get("extra"), Mapping):
            fields = {**fields.pop("extra"), **fields}
        name, message = level_name(level), _format_message(str(event), args)
        self.emit(name, str(event), message, fields)
        if TaskLogger.observer is not None:
            text = (message or str(event)) + _format_fields(fields)
            TaskLogger.observer(name.upper(), self._component, text, fields.get("exc_info"))

    def debug(self, event: object, /, *args: object, **fields: object) -> None:
        self.log(LEVELS["debug"], event, *args, **fields)

    def info(self, event: object, /, *args: object, **fields: object) -> None:
        self.log(LEVELS["info"], event, *args, **fields)

    def warning(self, event: object, /, *args: object, **fields: object) -> None:
        self.log(LEVELS["warning"], event, *args, **fields)

    def error(self, event: object, /, *args: object, **fields: object) -> None:
        self.log(LEVELS["error"], event, *args, **fields)

    def critical(self, event: object, /, *args: object, **fields: object) -> None:
        self.log(LEVELS["critical"], event, *args, **fields)

    def exception(self, event: object, /, *args: object, **fields: object) -> None:
        """Log an error with the traceback of the exception being handled."""
        self.error(event, *args, **{"exc_info": True, **fields})

    warn = warning
    fatal = critical


def _format_fields(fields: Mapping[str, object]) -> str:
    """Format a line's fields.

    Only strings and numbers, since a container may hold a field that must be withheld.
    """
    return "".join(
        f" {name}={value}"
        for name, value in fields.items()
        if isinstance(value, str | int | float) and str(name).lower() not in (*WITHHELD, "exc_info")
    )


def _format_message(event: str, args: tuple[object, ...]) -> str:
    """Treat `event` as a %-format if the arguments fit it. Otherwise the arguments are the message."""
    if args and "%" in event:
        with suppress(TypeError, ValueError, KeyError):
            return event % (args[0] if len(args) == 1 and isinstance(args[0], Mapping) else args)
    return " ".join(map(str, args))
