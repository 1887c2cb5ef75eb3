"""How a Celery task's ending is settled with tq."""

from typing import Any, NamedTuple

from billiard.einfo import ExceptionWithTraceback
from celery import states
from celery.exceptions import Ignore, Reject, Retry
from celery.utils.saferepr import saferepr
from celery.utils.serialization import get_pickled_exception

from tq import Cause
from tq.worker.framework import truncate_error


class Outcome(NamedTuple):
    """The way in which a Celery task's attempt is settled.

    `text` becomes the task's result if the cause is DONE, and its error otherwise.
    """

    cause: int
    text: str = ""
    retried_error: str = ""
    """The exception for which Celery has retried the task, if any. It counts as a failure of the worker."""
    is_expected: bool = False
    """Whether the task lists its error in `throws`, or has raised `Reject`."""

    @property
    def is_unintended(self) -> bool:
        """Whether the task has failed without meaning to.

        Celery retries only the exceptions that a task names, so a final failure is rarely by choice.
        """
        return self.cause == Cause.FATAL and self != REJECTED and not self.is_expected


ACKNOWLEDGED = Outcome(Cause.DONE)
REJECTED = Outcome(Cause.FATAL, "the consumer rejected the message")
REQUEUED = Outcome(Cause.RELEASED, "the consumer requeued the message")


def failure(error: BaseException, traceback: str = "") -> Outcome:
    """Return the outcome that dead-letters a task.

    Its text starts with the error's type and message, so that the dashboard groups like failures.
    """
    text = f"{type(error).__name__}: {_text(error)}\n\n{traceback}"
    return Outcome(Cause.FATAL, truncate_error(text.strip()))


def outcome_of(exception_info: Any, throws: tuple[type[BaseException], ...]) -> Outcome:
    """Convert the ExceptionInfo of a task that raised."""
    error = exception_info.exception
    error = get_pickled_exception(error.exc if isinstance(error, ExceptionWithTraceback) else error)
    if isinstance(error, Retry):
        is_failure = error.exc is not None and not isinstance(error.exc, throws)
        return Outcome(
            Cause.DONE, truncate_error(_text(error)), failure(error.exc).text if is_failure else ""
        )
    if isinstance(error, Ignore):
        return Outcome(Cause.DONE, truncate_error(f"Ignored: {_text(error)}".removesuffix(": ")))
    if isinstance(error, Reject) and error.requeue:
        return REQUEUED
    return failure(error, exception_info.traceback)._replace(is_expected=isinstance(error, (Reject, *throws)))


def stored_outcome(meta: dict[str, Any], result_chars_max: int) -> Outcome:
    """Convert a final result from the result backend."""
    if meta["status"] == states.SUCCESS:
        return Outcome(Cause.DONE, saferepr(meta["result"], result_chars_max))
    if meta["status"] == states.REVOKED:
        return Outcome(Cause.CANCELLED, "revoked")
    return failure(meta["result"], meta.get("traceback") or "")


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001  the exception's __str__ may raise
        return "(its text cannot be shown)"
