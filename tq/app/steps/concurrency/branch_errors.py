"""Notices that a branch has just failed, while its error is still on its way to the task's function.

A branch that fails releases its locks first. The next holder would start a step with what the failed branch
has left half done, and in an order that the retry does not repeat.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from tq.app.asyncio_internals import peek_exception
from tq.app.steps.concurrency.failure_tracker import contexts


class BranchErrors:
    """Tracks the errors that have ended branches within the last `iterations` of one event loop."""

    def __init__(self, iterations: int) -> None:
        self.between_operations: set[asyncio.Task[Any]] = set()
        """The branches that may have ended. The next holder of a lock runs before their callbacks do."""
        self._iterations = iterations
        self._recent: list[Exception] = []

    def on_branch_done(self, task: asyncio.Task[Any]) -> None:
        self.between_operations.discard(task)
        if isinstance(error := peek_exception(task), Exception):
            self._recent.append(error)
            self._forget_oldest(task.get_loop(), self._iterations)

    def find_for_caller(self) -> list[Exception]:
        """Return such errors, unless the caller is cleaning up after one of them or a cancellation."""
        ended = [peek_exception(task) for task in self.between_operations if task.done()]
        errors = {id(each): each for each in (*self._recent, *ended) if isinstance(each, Exception)}
        is_cleaning_up = bool(errors) and any(
            id(each) in errors or isinstance(each, asyncio.CancelledError)
            for each in contexts(sys.exception())
        )
        return [] if is_cleaning_up else list(errors.values())

    def _forget_oldest(self, loop: asyncio.AbstractEventLoop, after_iterations: int) -> None:
        if after_iterations:
            loop.call_soon(self._forget_oldest, loop, after_iterations - 1)
        else:
            del self._recent[0]
