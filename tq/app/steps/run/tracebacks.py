"""Drops the tracebacks of a run's exceptions once its outcome has been reported.

The steps keep those exceptions, whose frames lead back to the steps. That cycle would keep the handler's
variables until a full collection. The frames are not cleared, because that could close a suspended coroutine
which is still in use, such as one that has passed its error on through a future.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Iterable
from contextlib import suppress

from tq.app.asyncio_internals import has_unread_exception, peek_exception
from tq.app.control import Suspended
from tq.app.steps.concurrency.failure_tracker import BranchRunner, current_runner, members


class Tracebacks:
    """Collects the exceptions that end a run or its branches."""

    def __init__(self) -> None:
        self.of_handler: BaseException | None = None
        """The exception that has left the task's function."""
        self._stops: list[weakref.ref[BaseException]] = []

    def note_stop(self, stop: BaseException) -> BaseException:
        """Note and return a suspension, cancellation or `Stopped`. A long run does not keep it."""
        self._stops.append(weakref.ref(stop))
        return stop

    def drop(
        self, raised: Iterable[tuple[BaseException, BranchRunner]], branches: Iterable[BranchRunner]
    ) -> None:
        """Call in the handler's own branch. raised: the errors of operations, and where they were raised.

        An error that another branch or asyncio may still log keeps its traceback.
        """
        pending = [stop for reference in list(self._stops) if (stop := reference()) is not None]
        pending += [error for branch in branches if (error := _take_error(branch)) is not None]
        if self.of_handler is not None:
            pending.append(self.of_handler)
        reported = set(map(id, pending))
        seen: dict[int, BaseException] = {}
        for error, runner in raised:
            if id(error) in reported or not _may_log(runner):
                pending.append(error)
            else:
                seen[id(error)] = error
        self.of_handler = None
        while pending:
            for each in members(pending.pop()):
                if id(each) not in seen:
                    seen[id(each)] = each
                    BaseException.with_traceback(each, None)  # a frozen dataclass refuses an assignment
                    pending += [other for other in (each.__cause__, each.__context__) if other is not None]


def _take_error(branch: BranchRunner) -> BaseException | None:
    """Return the exception that has ended an asyncio task, unless asyncio has yet to log it."""
    error = peek_exception(branch)
    if error is None or (has_unread_exception(branch) and not isinstance(error, Suspended)):
        return None
    assert isinstance(branch, asyncio.Task)
    with suppress(type(error)):
        branch.result()  # the task has its own reference to the traceback, which only this gives up
    return error


def _may_log(runner: BranchRunner) -> bool:
    if runner is current_runner():
        return False
    if isinstance(runner, asyncio.Task):
        return not runner.done() or has_unread_exception(runner)
    return runner.is_alive()
