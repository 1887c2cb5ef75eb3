"""Drops the tracebacks of the exceptions that have stopped a run, once its outcome has been reported.

The steps and their asyncio tasks keep those exceptions, whose frames lead back to the steps. That cycle would
keep the handler's variables until a full collection. An `Exception` is never changed, because the application
may report it later, as from another thread. The steps forget it instead.

The frames are not cleared, because that could close a suspended coroutine which is still in use.
"""

import asyncio
import weakref
from collections.abc import Iterable
from contextlib import suppress

from tq.app.control import Suspended
from tq.app.interpreter.asyncio_internals import has_unread_exception, peek_exception
from tq.app.steps.concurrency.failure_tracker import BranchRunner, members


class Tracebacks:
    """Collects the suspensions, cancellations and `Stopped` exceptions that end a run or its branches."""

    def __init__(self) -> None:
        self.of_handler: BaseException | None = None
        """The exception that has left the task's function."""
        self._stops: list[weakref.ref[BaseException]] = []

    def note_stop(self, stop: BaseException) -> BaseException:
        """Remember a suspension, cancellation or `Stopped` by a weak reference, and return it."""
        self._stops.append(weakref.ref(stop))
        return stop

    def drop(self, branches: Iterable[BranchRunner]) -> None:
        """Release the run's tracebacks. Call in the handler's own branch."""
        pending = [stop for reference in list(self._stops) if (stop := reference()) is not None]
        pending += [stop for branch in branches if (stop := _take_stop(branch)) is not None]
        if self.of_handler is not None:
            pending.append(self.of_handler)
        self.of_handler = None
        for error in pending:
            for each in members(error):
                if not isinstance(each, Exception):
                    each.__traceback__ = None
                    each.__context__ = None  # the error that the code was handling has frames too


def _take_stop(branch: BranchRunner) -> BaseException | None:
    """Return the suspension or cancellation that ended an asyncio task, unless asyncio has yet to log it."""
    stop = peek_exception(branch)
    if isinstance(stop, Exception | None):
        return None
    if has_unread_exception(branch) and not isinstance(stop, Suspended):
        return None
    assert isinstance(branch, asyncio.Task)
    with suppress(type(stop)):
        branch.result()  # the task has its own reference to the traceback, which only this gives up
    return stop
