"""Warns if a task's function hangs on a branch that a wait or an error has already ended."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

from tq.app.control import is_failure
from tq.app.interpreter.asyncio_internals import has_unread_exception, peek_exception
from tq.app.steps.concurrency.failure_tracker import BranchRunner
from tq.app.steps.keys import Key
from tq.app.steps.run.in_progress import StepsInProgress

PATIENCE_SECONDS = 3.0


class StuckFunctionWatch:
    """Watches for a task's function that hangs after a branch has failed.

    It only warns, because the function may just be in a slow `finally` block.
    """

    def __init__(self, in_progress: StepsInProgress, warn: Callable[[str, str], None]) -> None:
        self._in_progress = in_progress
        self._warn = warn
        self._cancels: list[Callable[[], object]] = []

    def on_run_ended(self, key: Key, branch: BranchRunner) -> None:
        """Start the timer that warns if the function outlives the run.

        Call in the branch that ended the run.
        """
        cause = f"{key} ended its run in a branch"
        if isinstance(branch, asyncio.Task):
            self._later(branch, lambda: self._report(cause))
        else:
            timer = threading.Timer(PATIENCE_SECONDS, self._report, [cause])
            timer.daemon = True
            timer.start()
            self._cancels.append(timer.cancel)

    def on_branch_done(self, branch: asyncio.Task[Any]) -> None:
        if has_unread_exception(branch) and is_failure(error := peek_exception(branch)):
            cause = f"a branch that nothing has awaited raised {type(error).__name__}"
            self._later(branch, lambda: self._report(cause) if self._is_ignored(branch) else None)

    def stop(self) -> None:
        """Stop watching once the function has ended, so that no timer keeps the run's history in memory."""
        while self._cancels:
            self._cancels.pop()()

    def _is_ignored(self, failed: asyncio.Task[Any]) -> bool:
        """Whether a branch has failed, nothing has read its exception, and no step is in progress.

        A function that is in a step may be about to await the branch.
        """
        return has_unread_exception(failed) and not self._in_progress.runners

    def _later(self, branch: asyncio.Task[Any], callback: Callable[[], None]) -> None:
        if self._in_progress.has_handler_ended:
            return
        timer = branch.get_loop().call_later(PATIENCE_SECONDS, callback)
        thread = threading.get_ident()  # only the loop's own thread may cancel its timers
        self._cancels.append(lambda: timer.cancel() if threading.get_ident() == thread else None)

    def _report(self, cause: str) -> None:
        if not self._in_progress.has_handler_ended:
            self._warn(
                "function_still_running",
                f"the function still holds its slot {PATIENCE_SECONDS:g} s after {cause}; if it waits for an"
                " event or a queue of that branch, it hangs until the attempt times out, so wait for the"
                " branch itself, or start it with group.create_task in `async with asyncio.TaskGroup() as"
                " group:` and wait inside that block",
            )
