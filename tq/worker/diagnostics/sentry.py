"""Reports task failures to Sentry if the application has called `sentry_sdk.init`. Never imports the SDK."""

import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import copy_context
from typing import Any

from tq.app.running import RUNNING, RunningTask

REPORTS_IN_FLIGHT_MAX = 32
"""The most reports to Sentry in flight. Further timeouts and crashes are only logged."""
_report_slots = threading.BoundedSemaphore(REPORTS_IN_FLIGHT_MAX)


def scoped[T](inner: AbstractContextManager[T], context: RunningTask) -> AbstractContextManager[T]:
    """Wrap `inner` in the attempt's own Sentry scope, so that tags and breadcrumbs do not leak."""
    sdk = _active_sdk() if "sentry_sdk" in sys.modules else None
    return inner if sdk is None else _task_scope(sdk, context, inner)


def report_exception(error: BaseException) -> None:
    """Report the running attempt's exception, unless a stop request caused it."""
    sdk, context = _active_sdk(), RUNNING.get(None)
    if sdk is not None and context is not None and not context.cancelled:
        sdk.capture_exception(error)


def report_failure(context: RunningTask, message: str) -> None:
    """Report a timeout or crash, which has no exception. Events are grouped by message.

    The caller is the worker's main loop, which sends the heartbeats. The SDK can block for seconds, as when
    its first event lists the installed packages, so it runs in a thread.
    """
    sdk = _active_sdk()
    if sdk is not None and _report_slots.acquire(blocking=False):
        arguments = (sdk, context, message)
        threading.Thread(
            target=_capture_message, args=arguments, context=copy_context(), name="tq-sentry"
        ).start()


def _capture_message(sdk: Any, context: RunningTask, message: str) -> None:
    try:
        with _task_scope(sdk, context, nullcontext()):
            sdk.capture_message(message, level="error", fingerprint=[message])
    finally:
        _report_slots.release()


def _active_sdk() -> Any:
    sdk = sys.modules.get("sentry_sdk")
    # The attribute is missing before SDK 2.0, and while another thread is still importing it.
    return sdk if sdk is not None and hasattr(sdk, "isolation_scope") and sdk.is_initialized() else None


@contextmanager
def _task_scope[T](sdk: Any, context: RunningTask, inner: AbstractContextManager[T]) -> Iterator[T]:
    with sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_tag("tq.task_id", context.task_id)
        scope.set_tag("tq.task_type", context.task_type)
        scope.set_tag("tq.queue", context.delivery.queue)
        scope.set_tag("tq.attempt", context.delivery.attempt)
        with inner as value:
            yield value
