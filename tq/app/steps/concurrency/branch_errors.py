"""Notices that a branch has just failed, while its error is still on its way to the task's function.

A branch that fails releases its locks first. The next holder would start a step with what the failed branch
has left half done, and in an order that the retry does not repeat.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from tq.app.asyncio_internals import is_caught_above, is_exception_returned, peek_exception
from tq.app.steps.concurrency.failure_tracker import contexts


class BranchErrors:
    """Tracks the errors that have ended branches within the last `iterations` of one event loop."""

    def __init__(self, iterations: int) -> None:
        self.between_operations: set[asyncio.Task[Any]] = set()
        """The branches that may have ended. The next holder of a lock runs before their callbacks do."""
        self._iterations = iterations
        self._recent: list[Exception] = []
        self._waiting: set[asyncio.Task[Any]] = set()
        """The loop's tasks that were suspended at the latest of those errors."""
        self._tolerated: set[asyncio.Task[Any]] = set()

    def on_new_branch(self, task: asyncio.Task[Any]) -> None:
        if is_exception_returned(task):  # a task that has ended no longer shows what waited for it
            self._tolerated.add(task)

    def on_branch_done(self, task: asyncio.Task[Any]) -> None:
        self.between_operations.discard(task)
        if task in self._tolerated:
            self._tolerated.remove(task)
        elif isinstance(error := peek_exception(task), Exception):
            self._recent.append(error)
            tasks = asyncio.all_tasks(task.get_loop())
            self._waiting = {each for each in tasks if getattr(each.get_coro(), "cr_suspended", True)}
            self._forget_oldest(task.get_loop(), self._iterations)

    def find_for(self, caller: asyncio.Task[Any]) -> list[Exception]:
        """Return the uncaught ones, unless the caller is cleaning up after an error or a cancellation."""
        done = (task for task in self.between_operations if task.done() and task not in self._tolerated)
        ended = map(peek_exception, done)
        errors = {id(each): each for each in (*self._recent, *ended) if isinstance(each, Exception)}
        is_cleaning_up = bool(errors) and any(
            id(each) in errors or isinstance(each, asyncio.CancelledError)
            for each in contexts(sys.exception())
        )
        if is_cleaning_up:
            return []
        return [each for each in errors.values() if not is_caught_above(caller, each)]

    def began_later(self, task: asyncio.Task[Any]) -> bool:
        """Whether a task began after the errors, and so cannot have been waiting for their locks."""
        return bool(self._recent) and task not in self._waiting

    def _forget_oldest(self, loop: asyncio.AbstractEventLoop, after_iterations: int) -> None:
        if after_iterations:
            loop.call_soon(self._forget_oldest, loop, after_iterations - 1)
        else:
            del self._recent[0]
            if not self._recent:
                self._waiting.clear()
