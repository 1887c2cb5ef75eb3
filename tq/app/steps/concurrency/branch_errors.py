"""Detects that a branch has just failed, before its error has reached the task's function.

A branch that fails releases its locks first. The next holder would start a step with what the failed branch
has left half done, and in an order that the retry does not repeat. A lock does not record its holder, so no
other branch starts a step meanwhile.

An error is on its way until one of the asyncio tasks above the branch has resumed and survived it.
"""

import asyncio
import sys
from typing import Any

from tq.app.control import is_failure
from tq.app.interpreter.asyncio_internals import (
    awaited_future,
    has_unread_exception,
    is_exception_returned,
    peek_exception,
    tasks_above,
)
from tq.app.steps.concurrency.failure_tracker import contexts


class _Route:
    """The asyncio tasks that a branch's error will pass through, recorded before the branch ends.

    They can no longer be found from a task that has ended.
    """

    def __init__(self, branch: asyncio.Task[Any], handler_id: int) -> None:
        self.tasks = tasks_above(branch, handler_id)
        self.is_tolerated = is_exception_returned(branch)
        self._awaited: list[object] = []

    def note_awaits(self) -> None:
        self._awaited = [awaited_future(task) for task in self.tasks]

    def has_absorbed_error(self) -> bool:
        for task, awaited in zip(self.tasks, self._awaited, strict=True):
            if peek_exception(task) is None:
                return task.done() or awaited_future(task) is not awaited
        return True  # no task is known to wait for it


class BranchErrors:
    """Tracks the errors that have ended branches within the last `iterations` of one event loop."""

    def __init__(self, handler_id: int, iterations: int) -> None:
        self._handler_id = handler_id
        self._iterations = iterations
        self._routes: dict[asyncio.Task[Any], _Route] = {}
        self._between_operations: set[asyncio.Task[Any]] = set()
        """The branches that are in no step or wait, and so may have failed.

        They are polled, because a lock's next holder runs before their done callbacks do.
        """
        self._recent: list[tuple[BaseException, _Route]] = []

    def on_operation_begun(self, branch: asyncio.Task[Any]) -> None:
        self._between_operations.discard(branch)

    def on_operation_ended(self, branch: asyncio.Task[Any]) -> None:
        route = self._routes.get(branch)
        if route is None or not route.tasks:
            route = _Route(branch, self._handler_id)
            self._routes[branch] = route
        if not route.is_tolerated:
            route.note_awaits()
            self._between_operations.add(branch)

    def on_branch_done(self, branch: asyncio.Task[Any]) -> None:
        self._between_operations.discard(branch)
        route = self._routes.pop(branch, None)
        if route and not route.is_tolerated and is_failure(error := peek_exception(branch)):
            self._recent.append((error, route))
            self._forget_oldest(branch.get_loop(), self._iterations)

    def holds_back_caller(self) -> bool:
        """Whether the caller must delay a new step, because another branch's error is still propagating.

        It need not if it is already cleaning up after that error or a cancellation.
        """
        ended = [peek_exception(each) for each in self._between_operations if has_unread_exception(each)]
        recent = [error for error, route in self._recent if not route.has_absorbed_error()]
        errors = {id(each) for each in (*recent, *ended) if is_failure(each)}
        return bool(errors) and not any(
            id(each) in errors or isinstance(each, asyncio.CancelledError)
            for each in contexts(sys.exception())
        )

    def _forget_oldest(self, loop: asyncio.AbstractEventLoop, after_iterations: int) -> None:
        if after_iterations:
            loop.call_soon(self._forget_oldest, loop, after_iterations - 1)
        else:
            del self._recent[0]
