"""One attempt in progress, as the worker keeps it between delivery and settle.

How one attempt ended, in the words the broker takes; from a handler's value or from what it raised.
"""

from __future__ import annotations

import traceback
from types import TracebackType
from typing import NamedTuple

from tq.app.context import TaskContext
from tq.app.control import Fatal, RetryLater, Snooze, Stopped
from tq.app.definition import Definition
from tq.app.serialization import checked_result, pack_result
from tq.errors import TqError
from tq.messages import Delivery
from tq.task import ERROR_CHARS_MAX, Cause

# Plain integers: these are compared for every task, and an enum member costs a look-up each time.
DONE, ERROR, TIMEOUT, CRASH, LEASE_LOST, RELEASED, CANCELLED, SNOOZED, FATAL = (int(cause) for cause in Cause)


class AttemptResult(NamedTuple):
    """cause: a `tq.task.Cause` as int. delay_ms: -1 leaves it to the task's retry policy."""

    cause: int
    result: bytes = b""
    error: str = ""
    delay_ms: int = -1


def result_from_value(definition: Definition, value: object) -> AttemptResult:
    """What a handler returned. A value that cannot be encoded, or is too large, is the task's error."""
    if isinstance(value, Snooze):
        return AttemptResult(SNOOZED, delay_ms=value.delay_ms)
    try:
        return AttemptResult(DONE, checked_result(value) if definition.is_raw else pack_result(value))
    except TqError as error:
        return AttemptResult(
            ERROR, error=truncate_error(f"{type(error).__name__}: {definition.name}: {error.text}")
        )


def result_from_exception(error: BaseException) -> AttemptResult:
    """What a handler raised: any exception at all, SystemExit and KeyboardInterrupt too, is only its own end."""
    if isinstance(error, Snooze):
        return AttemptResult(SNOOZED, delay_ms=error.delay_ms)
    if isinstance(error, Stopped):
        # Its own stop is turned into timeout or cancellation by the consumer. A stop meant for another task that
        # ran on the same loop costs this one nothing.
        return AttemptResult(RELEASED, error=f"stopped: {error}", delay_ms=0)
    if isinstance(error, GeneratorExit):
        # The collector ends an abandoned handler so, at any moment. A traceback is made with `ast.parse`, and on Python 3.11
        # that breaks a parse which is under way (CPython issue 106905).
        return AttemptResult(ERROR, error="GeneratorExit")
    text = error_text(error)
    if isinstance(error, RetryLater):
        return AttemptResult(ERROR, error=text, delay_ms=error.delay_ms)
    return AttemptResult(FATAL if isinstance(error, Fatal) else ERROR, error=text)


def error_text(error: BaseException) -> str:
    """Type and message on the first line, then the traceback from the handler's own code on, cut to
    ERROR_CHARS_MAX with a note where it was cut."""
    try:
        headline = traceback.format_exception_only(error)[-1].strip()
        frames = "".join(traceback.format_exception(type(error), error, _own_frames(error.__traceback__)))
    except Exception as broken:  # noqa: BLE001  a handler's exception may fail in its own __str__
        return f"{type(error).__name__} (its text cannot be shown: {type(broken).__name__})"
    return truncate_error(f"{headline}\n\n{frames}".rstrip())


def truncate_error(text: str) -> str:
    """At most ERROR_CHARS_MAX characters; what is left out is said. Half a surrogate becomes a question mark."""
    if len(text) > ERROR_CHARS_MAX:
        note = f"\n... {len(text) - ERROR_CHARS_MAX} characters left out ...\n"
        half = (ERROR_CHARS_MAX - len(note) - 10) // 2
        text = text[:half] + note + text[-half:]
    return text.encode("utf-8", "replace").decode("utf-8")


def _own_frames(frames: TracebackType | None) -> TracebackType | None:
    """Without the worker's own frames on top, which tell the reader of the error nothing."""
    last = frames
    while frames is not None and frames.tb_frame.f_globals.get("__name__") == "tq.worker.invoke":
        frames = frames.tb_next
    return frames or last


class RunningAttempt:
    """Belongs to the main loop, but for `vehicle` and `stop_seen`, which its lane writes.

    key: (task_id, token); two leases of one task are two runs.
    stop_cause: a Cause once it was told to stop, else -1. stop_ms: when, on the monotonic clock.
    ended: its slot is free; whatever its handler still does is nobody's business.
    vehicle: what it runs in: an asyncio task, a thread, a child process. None while it waits for one.
    stop_seen: the event loop it runs on got as far as hearing of the stop.
    """

    __slots__ = (
        "context",
        "definition",
        "delivery",
        "ended",
        "key",
        "started_ms",
        "stop_cause",
        "stop_ms",
        "stop_reason",
        "stop_seen",
        "runner",
    )

    def __init__(self, delivery: Delivery, definition: Definition, context: TaskContext, now_ms: int) -> None:
        self.delivery = delivery
        self.definition = definition
        self.context = context
        self.key = (delivery.task_id, delivery.token)
        self.started_ms = now_ms
        self.stop_cause = -1
        self.stop_ms = 0
        self.stop_reason = ""
        self.stop_seen = False
        self.ended = False
        self.runner: object = None

    def mark_stopped(self, cause: int, reason: str, now_ms: int) -> None:
        """Note why it must stop. A lost lease overrides everything, else the first reason stands."""
        if self.stop_cause >= 0 and cause != LEASE_LOST:
            return
        self.stop_ms = self.stop_ms or now_ms
        self.stop_cause = cause
        self.stop_reason = reason
        self.context.mark_stopped(reason)

    def final_result(self, ending: AttemptResult) -> AttemptResult:
        """The ending to settle with: when it was told to stop, that is why it ended, however it looks.

        Only a release gives way to a result: work that was finished in time need not be done again.
        """
        cause = self.stop_cause
        if cause < 0 or (cause == RELEASED and ending.cause == DONE):
            return ending
        if cause == TIMEOUT and ending.error:
            return AttemptResult(TIMEOUT, error=truncate_error(f"{self.stop_reason}\n\n{ending.error}"))
        if cause in (TIMEOUT, CANCELLED, LEASE_LOST):
            return AttemptResult(cause, error=self.stop_reason)
        return AttemptResult(cause, error=self.stop_reason, delay_ms=0)
