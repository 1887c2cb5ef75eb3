"""Runs the application's bootsteps that need no more of Celery's worker than its timer.

Every process creates them, as a forked one would inherit them. Only the main process starts them.
"""

import asyncio
import logging
import os
import signal
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any

from celery.bootsteps import ConsumerStep, StartStopStep
from celery.exceptions import ImproperlyConfigured
from celery.utils.imports import symbol_by_name

from tq.integrations.celery.tq_worker.node import Node

TIMER_PRECISION_S = 0.25
"""How late the timer may notice a call that another thread has scheduled."""
STOP_WAIT_S = 2.0
"""How long a stopping worker waits for the bootsteps. All of its shutdown hooks together have 5 s."""
_LIFECYCLE_METHODS = ("start", "stop", "close", "terminate", "shutdown")
_ORDERING_STEPS = frozenset({"Timer", "Connection", "Events", "Heart", "Tasks", "Control"})
"""Celery's own bootsteps that others often require only in order to start after them."""

log = logging.getLogger("tq.celery")


class Bootsteps:
    """Runs a Celery application's bootsteps and timer.

    One thread starts the steps, runs the timer and stops them, so none of these overlap, as in Celery.
    Raises ImproperlyConfigured for an enabled step that needs Celery's worker.
    """

    def __init__(self, node: Node, options: dict[str, Any]) -> None:
        self._node = node
        self._created: list[Any] = []
        """The steps that were created, kept because Celery holds their signal receivers only weakly."""
        self._of_worker = self._create(node.app.steps["worker"], options)
        self._of_consumer = self._create(node.app.steps["consumer"], options)
        self._started: Future[None] = Future()
        self._stopping = threading.Event()
        self._is_cold = False
        self._thread = threading.Thread(target=self._run, name="tq-celery-bootsteps", daemon=True)

    async def start(self) -> None:
        """Start the application's bootsteps. Raises ImproperlyConfigured if one fails to start."""
        self._started.set_running_or_notify_cancel()  # so that it can be set after this wait is cancelled
        self._thread.start()
        await asyncio.wrap_future(self._started)

    def stop(self, *, is_cold: bool) -> None:
        """Stop the timer, and then the steps that have started."""
        self._is_cold = is_cold
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(STOP_WAIT_S)
        if self._thread.is_alive():
            log.warning("the bootsteps and their timer have not stopped within %g s", STOP_WAIT_S)

    def _create(self, classes: Iterable[Any], options: dict[str, Any]) -> list[Any]:
        """Apply one blueprint, and return the steps that have asked to be started."""
        node, steps, first = self._node, [], len(self._node.steps)
        for step_class in _in_order(classes):
            with _refusing(step_class):
                steps.append(step_class(node, **options))
        for step in steps:
            with _refusing(step):
                step.include(node)
            if step in node.steps and (reason := _missing_need(step)):
                raise _unsupported(step, reason)
        self._created += steps
        return list(filter(None, node.steps[first:]))

    def _run(self) -> None:
        of_worker: list[Any] = []
        of_consumer: list[Any] = []
        try:
            for steps, started in ((self._of_worker, of_worker), (self._of_consumer, of_consumer)):
                for step in steps:
                    with _refusing(step):
                        step.start(self._node)
                    started.append(step)
        except ImproperlyConfigured as error:
            self._started.set_exception(error)
        else:
            self._started.set_result(None)
            self._run_timer()
        # Celery's consumer is the worker's last step, and even a cold shutdown calls `stop` on its steps.
        self._call("close", [*of_worker, *of_consumer])
        self._call("stop", reversed(of_consumer))
        self._call("terminate" if self._is_cold else "stop", reversed(of_worker))
        self._call("shutdown", reversed(of_consumer))

    def _run_timer(self) -> None:
        for delay_s, entry in self._node.timer:
            if self._stopping.wait(0 if entry is not None else min(delay_s or 1, TIMER_PRECISION_S)):
                return
            try:
                if entry is not None:
                    self._node.timer.apply_entry(entry)  # it logs an Exception
            except SystemExit:  # how a step shuts the worker down
                os.kill(os.getpid(), signal.SIGTERM)
                self._stopping.wait()  # a second signal would end the drain

    def _call(self, method: str, steps: Iterable[Any]) -> None:
        for step in steps:
            try:
                if (function := getattr(step, method, None)) is not None:
                    function(self._node)
            except Exception:
                log.exception("the bootstep %s failed in %s()", _name_of(step), method)


def _missing_need(step: Any) -> str:
    """Name what a bootstep needs that `tq-worker` lacks, as far as that shows before the step starts."""
    if isinstance(step, ConsumerStep):
        return "it consumes messages on the connection of Celery's consumer"
    if hasattr(step, "register_with_event_loop"):
        return "it registers with Celery's event loop"
    inherited = [None, *vars(StartStopStep).values()]
    has_methods = any(getattr(type(step), name, None) not in inherited for name in _LIFECYCLE_METHODS)
    if has_methods or getattr(step, "obj", None):
        for required in map(symbol_by_name, step.requires):
            if _is_celerys(required) and required.__name__ not in _ORDERING_STEPS:
                return f"it requires Celery's {required.__name__}"
    return ""


@contextmanager
def _refusing(step: Any) -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:  # most often it uses a part of Celery's worker
        raise _unsupported(step, f"it raised {type(error).__name__}: {error}") from error


def _unsupported(step: Any, reason: str) -> ImproperlyConfigured:
    return ImproperlyConfigured(
        f"tq-worker cannot run the bootstep {_name_of(step)}: {reason}; it gives steps a timer, but not "
        "Celery's hub, pool or connection, so use `celery worker` for one that needs those"
    )


def _name_of(step: Any) -> str:
    """Return a step's name. A step may add any object to `parent.steps`."""
    return str(getattr(step, "name", step))


def _is_celerys(step_class: Any) -> bool:
    return bool(step_class.__module__.startswith("celery.worker."))


def _in_order(steps: Iterable[Any]) -> list[Any]:
    """Put each step after those that it requires, leaving out Celery's own."""
    seen, ordered = set(), []

    def visit(classes_or_names: Any) -> None:
        for step in sorted(map(symbol_by_name, classes_or_names), key=lambda each: (each.last, each.name)):
            if step not in seen and not _is_celerys(step):
                seen.add(step)
                visit(step.requires)
                ordered.append(step)

    visit(steps)
    return ordered
