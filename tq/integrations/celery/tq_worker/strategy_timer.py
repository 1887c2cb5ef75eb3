"""The `consumer.timer` of a custom Strategy, and the receipt of one message, which may wait for it."""

import threading
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from typing import Any

from celery.utils import timer2

POLL_SECONDS = 0.1
"""The timer's precision, and how often a waiting receipt checks whether it must stop."""

_receipt: ContextVar[Receipt] = ContextVar("tq_celery_receipt")


class Receipt:
    """Collects what a Celery strategy does with the current attempt's message: a request, or timer calls."""

    def __init__(self) -> None:
        self.request: Any = None
        self.calls: list[tuple[Any, threading.Event]] = []
        """The timer's entries, each with an event that is set once it has run."""
        _receipt.set(self)

    def wait(self, check_cancelled: Callable[[], object]) -> Any:
        """Return the request, or None once no timer call is left that could pass it on."""
        for entry, has_run in self.calls:  # a call may append another
            while self.request is None and not entry.canceled and not has_run.wait(POLL_SECONDS):
                check_cancelled()
        return self.request


def pass_on(request: Any) -> None:
    receipt = _receipt.get()
    receipt.request = receipt.request or request


class StrategyTimer:
    """Celery's timer thread, which starts with the first call. A call keeps its caller's context."""

    def __init__(self) -> None:
        self._timer = timer2.Timer(max_interval=POLL_SECONDS)
        self.call_repeatedly = self._timer.call_repeatedly
        self.cancel = self._timer.cancel
        self.stop = self._timer.stop

    def call_at(
        self, eta: Any, fun: Callable[..., object], args: Any = (), *rest: Any, **options: Any
    ) -> Any:
        if fun is pass_on:  # the default strategy's ETA, for which the broker has waited
            return pass_on(*args)
        return _schedule(self._timer.call_at, eta, fun, args, *rest, **options)

    def call_after(self, secs: float, fun: Callable[..., object], *rest: Any, **options: Any) -> Any:
        return _schedule(self._timer.call_after, secs, fun, *rest, **options)


def _schedule(
    enter: Callable[..., Any], when: Any, function: Callable[..., object], *rest: Any, **options: Any
) -> Any:
    context, has_run = copy_context(), threading.Event()

    def call(*args: Any, **kwargs: Any) -> None:
        try:
            context.run(function, *args, **kwargs)
        finally:
            has_run.set()

    entry = enter(when, call, *rest, **options)
    if (receipt := _receipt.get(None)) is not None:
        receipt.calls.append((entry, has_run))
    return entry
