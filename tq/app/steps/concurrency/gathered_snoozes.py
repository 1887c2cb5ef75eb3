"""Raises a step's Snooze again after `gather(return_exceptions=True)` has returned it as a result.

Such a `gather` skips failures as `except Exception` does, so it must not skip work that has only asked to run
later. The code that got the results raises the Snooze before it begins another step or wait, or returns.
"""

import asyncio
import sys
from functools import partial
from types import TracebackType
from typing import Any, NamedTuple

from tq.app.interpreter.asyncio_internals import is_exception_returned, peek_exception, tasks_above
from tq.app.outcomes import is_snooze
from tq.app.steps.concurrency.failure_tracker import BranchRunner, current_runner
from tq.app.steps.keys import Key


class _Gathered(NamedTuple):
    """A Snooze that has ended a branch of a `gather`.

    traceback: the exception's when the branch ended. It has another once the code has raised it itself.
    receivers: the asyncio task that awaits the `gather`, and then those that await that task.
    """

    key: Key
    error: BaseException
    traceback: TracebackType | None
    receivers: list[asyncio.Task[Any]]

    def is_ignored_by(self, runner: BranchRunner, handler_id: int) -> bool:
        nearest = self.receivers[0]
        is_above = runner in self.receivers or id(runner) == handler_id
        has_got_it = runner is nearest or (is_above and nearest.done() and not nearest.cancelled())
        return has_got_it and self.error.__traceback__ is self.traceback


class GatheredSnoozes:
    """Tracks the Snoozes of one run's steps that have become results of a `gather`."""

    def __init__(self, handler_id: int) -> None:
        self._handler_id = handler_id
        self._found: list[_Gathered] = []

    def on_step_failed(self, key: Key, error: BaseException) -> None:
        """Note a step's failure, in the branch that is about to get it."""
        # A Snooze that is also an Exception, as in `old_data`, is meant to be caught.
        if isinstance(error, Exception) or not isinstance(branch := current_runner(), asyncio.Task):
            return
        route = [branch, *tasks_above(branch, self._handler_id)] if id(branch) != self._handler_id else []
        for at, task in enumerate(route[:-1]):
            if is_exception_returned(task):
                task.add_done_callback(partial(self._on_branch_done, key, route[at + 1 :]))
                return

    def _on_branch_done(self, key: Key, receivers: list[asyncio.Task[Any]], task: asyncio.Task[Any]) -> None:
        if (error := peek_exception(task)) is not None and is_snooze(error):
            self._found.append(_Gathered(key, error, error.__traceback__, receivers))

    def raise_ignored(self, scope: str = "") -> None:
        """Raise a Snooze that the calling code has got from a `gather`, and has not raised.

        Code that is handling an exception may be cleaning up, and goes on.

        scope: consider only the steps inside one step.
        """
        if not self._found or sys.exception() is not None:
            return
        runner = current_runner()
        ignored = [
            each
            for each in self._found
            if each.key.name.startswith(scope) and each.is_ignored_by(runner, self._handler_id)
        ]
        if ignored:
            self._found = [each for each in self._found if each not in ignored]
            raise ignored[0].error

    def forget(self) -> None:
        self._found.clear()
