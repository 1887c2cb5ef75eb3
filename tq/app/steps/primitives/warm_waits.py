"""Keeps a run open through a wait, for a task with `keep_warm`.

The wait has been opened as usual. So whenever it gets no outcome here, the run ends as any other does.
"""

from operator import methodcaller

from tq.app.running import Warmth
from tq.app.steps.exchanges import REQUEST_SECONDS, BestEffort, once, waiting_for
from tq.app.steps.run.in_progress import StepsInProgress
from tq.app.steps.run.operations import Operation
from tq.app.steps.run.replay import Replay
from tq.messages.workflows import SLEEP, WAITING, HoldWait, Step


async def wait_warm(
    op: Operation, opened: Step, warmth: Warmth, replay: Replay, in_progress: StepsInProgress
) -> Step:
    """Return the outcome of a wait that this run has opened, or else `opened`."""

    def has_other_branch() -> bool:
        return len(in_progress.runners) > 1 or not op.is_alone

    if opened.kind == SLEEP and opened.due_ms - opened.created_ms > warmth.duration_ms:
        return opened
    hold = HoldWait(replay.ref(op.key), op.key.kind, warmth.duration_ms)
    if has_other_branch() or not (await op.may_stay_warm() and warmth.begin(hold)):
        return opened
    step: Step | None = opened
    try:
        if not has_other_branch():  # one that begins from now on interrupts the hold
            holding = methodcaller("call", hold, call_timeout=hold.wait_ms / 1000 + REQUEST_SECONDS)
            step = await op.run(once(BestEffort(holding, needs_lease=True)))
    finally:
        warmth.end(has_outcome=step is not None and step.state != WAITING)
    if step is None and has_other_branch():
        # The lost reply may have had the outcome. The broker would then wake the task only for the branch.
        raise waiting_for(op.key, delay_ms=1)
    if step is None or step.state == WAITING:
        return opened
    replay.unread_signals = step.unread_signals
    return step
