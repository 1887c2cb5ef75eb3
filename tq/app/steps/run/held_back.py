"""Delays a new operation while another branch's error is propagating; see `BranchErrors`."""

import asyncio

from tq.app.steps.run.in_progress import StepsInProgress
from tq.app.steps.run.operations import Operation
from tq.app.steps.run.replay import Replay
from tq.messages.workflows import CALL, STEP


async def begin_beside_error(op: Operation, in_progress: StepsInProgress, replay: Replay) -> None:
    """Delay a new operation until the error of a branch that has just failed has been caught."""
    open_operations = len(in_progress.runners)
    await _let_error_propagate(op, in_progress, replay)
    if op.key.kind == STEP and len(in_progress.runners) > open_operations:
        replay.warn(
            "step_overtaken",
            f"{op.key} waited for a failing branch's error, and another branch went on meanwhile; if that"
            " branch checks a variable that this step sets, set it before the step",
        )


async def _let_error_propagate(op: Operation, in_progress: StepsInProgress, replay: Replay) -> None:
    """Raise CancelledError if another branch's error cancels this one, or leaves the function."""
    try:
        await op.await_reactions()
        op.raise_cancel()
        if not in_progress.has_returned:
            in_progress.check_not_ended(op.key, op.enclosing)
    except asyncio.CancelledError:
        if op.key.kind in (STEP, CALL):
            replay.warn(
                "step_not_started",
                f"{op.key} is not started in this run, because another branch has just failed; if it"
                " must run after an error, put it in that branch's except block, or use ctx.compensate",
            )
        raise
