"""Decides where a task with steps may emit a value outside them.

Only its own function may, and beside a branch's operation only as it reacts to one, in a run whose steps
have no queue. A replay could put any other value in the wrong place, or lack it.
"""

import asyncio
import queue
from typing import Any

from tq.app.steps.concurrency.failure_tracker import BranchRunner
from tq.app.steps.deploys.checker import ReplayChecker
from tq.app.steps.exchanges import EndRun
from tq.app.steps.inputs.given import Inputs
from tq.app.steps.keys import LOST_VALUES
from tq.app.steps.run.operations import AsyncOperation, Operation, Shared

_QUEUES: tuple[type[Any], ...] = (asyncio.Queue, queue.Queue, queue.SimpleQueue)


class EmitRule:
    """Applies the rule for emitting outside steps to one run.

    has_loose_values: the run has broken the rule, which parks the task as soon as it has a step.
    """

    def __init__(self, shared: Shared, checker: ReplayChecker) -> None:
        self.has_loose_values = False
        self._shared = shared
        self._checker = checker
        self._queues: dict[int, tuple[Any, int]] = {}
        """The queues that this run's steps have got, by id, each with its size before the first of them."""

    @property
    def has_steps(self) -> bool:
        return self._shared.replay.names.is_used or self._shared.context.delivery.saved_steps > 0

    def admits(self, runner: BranchRunner) -> bool:
        """Whether a thread or asyncio task may emit a value now, outside steps."""
        shared = self._shared
        if id(runner) == shared.context.handler_id:
            if not shared.in_progress.runners:
                return True
            if isinstance(runner, asyncio.Task) and shared.sequencer(runner).is_reacting and not self._queues:
                return True
        self.has_loose_values = True
        return not self.has_steps

    def end_run(self) -> EndRun:
        """Park the task for its loose values, and return the exception that ends the run."""
        return self._checker.end_for_loose_value(has_called_step=self._shared.has_called_step)

    def note_queues(self, inputs: Inputs) -> None:
        """Note the queues among a step's inputs. Call before its function."""
        for each in inputs.reachable(_QUEUES):
            if id(each) not in self._shared.replay.digester.lasting().names:
                self._queues.setdefault(id(each), (each, each.qsize()))

    def end_for_wait(self, wait: Operation) -> EndRun | None:
        """Park the task if a wait cuts off a branch that may have a step's values to emit."""
        queues = list(self._queues.values())
        if not (queues and isinstance(wait, AsyncOperation)):
            return None
        is_filled = any(each.qsize() > size for each, size in queues)
        if not (wait.has_cut_off_branch() or (is_filled and self._shared.context.branches_outside_steps())):
            return None
        cause = f"{wait.key} ends the run before a step's queue has been emptied"
        return self._checker.end_for_lost_values(cause)

    def check_earlier_runs(self, op: Operation) -> None:
        """Park the task again if a run has lost values. Call once the saved steps are loaded."""
        if LOST_VALUES not in self._shared.replay.history.patch_answers:
            return
        if end := self._checker.end_for_lost_values("an earlier run has left values outside steps"):
            if isinstance(op.runner, asyncio.Task) and not op.is_in_function:
                op.runner.add_done_callback(self._stop_function)
            raise end

    def _stop_function(self, _branch: object) -> None:
        """Cancel the task's function, which may await a value that no step will send."""
        for task in asyncio.all_tasks():
            if id(task) == self._shared.context.handler_id and not self._shared.in_progress.has_handler_ended:
                task.cancel()
