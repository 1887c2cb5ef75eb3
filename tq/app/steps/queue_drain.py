"""Keeps a step unsaved until the task's other branches have emptied the queues that it has filled.

A replay skips a saved step, so it would find those queues empty. If a crash comes first, the step runs again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from tq.app.interpreter.asyncio_internals import find_family
from tq.app.running import RunningTask
from tq.app.steps.concurrency.emitters import size_of
from tq.app.steps.enclosing import ENCLOSING, branches_outside_steps
from tq.app.steps.inputs.given import AnyQueue
from tq.app.steps.run.in_progress import StepsInProgress
from tq.app.steps.run.operations import Shared


def prepare_drain(
    queues: Sequence[AnyQueue], shared: Shared, in_progress: StepsInProgress
) -> Callable[[], Awaitable[None]]:
    """Return what a step awaits if its function adds to its queues. Call before that function."""
    size = size_of(queues)

    async def drain() -> None:
        if not size or size_of(queues) > size:
            is_busy = partial(_is_branch_busy, shared.context, in_progress)
            await shared.emitters.let_drain(queues, is_busy, shared.context.remaining / 2)

    return drain


def _is_branch_busy(context: RunningTask, in_progress: StepsInProgress) -> bool:
    """Whether an asyncio task that is outside every step is running, or awaits a timer, a thread or I/O."""
    in_steps = set(in_progress.runners.copy().values())

    def is_outside(task: asyncio.Task[Any]) -> bool:
        enclosing = task.get_context().get(ENCLOSING)
        return not (enclosing or task in in_steps or id(task) == context.handler_id)

    family = find_family(filter(is_outside, branches_outside_steps(context)), context.handler_id)
    return any(is_outside(task) and not each.needs_other_task for task, each in family.items())
