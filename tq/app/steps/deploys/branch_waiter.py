"""Lets an operation wait for the other branches of its run to reach their saved steps."""

from collections.abc import Callable

from tq.app.running import RunningTask
from tq.app.steps.run.in_progress import StepsInProgress
from tq.app.steps.run.operations import Operation

CATCH_UP_SECONDS_MAX = 5.0
"""How long a replay waits for slow branches to reach their saved steps."""
STALLS_MIN = 2
"""How many inspections must find every branch blocked before a replay stops waiting for them.

One is too few, since an outcome may be on its way.
"""


class BranchWaiter:
    """Lets an operation wait until the run's other branches have replayed their saved steps.

    `ctx.patched` gives up first, because its answer lets its own branch catch up.
    """

    def __init__(self, context: RunningTask, in_progress: StepsInProgress) -> None:
        self._context = context
        self._in_progress = in_progress
        self._patches: set[Operation] = set()
        self._answers = 0
        self._ends_ms: dict[bool, int] = {}
        """When the waits for other branches time out.

        The key is True for `ctx.patched`, False for the others.
        """

    async def wait(self, op: Operation, is_decided: Callable[[], bool], *, is_patch: bool = False) -> None:
        """Wait for the other branches until `is_decided` holds.

        Stops the branch if the task's function ends first, since no other branch can catch up then.
        """
        stalls, answers = 0, self._answers

        def is_over() -> bool:
            nonlocal stalls, answers
            if is_decided():
                return True
            self._in_progress.check_not_ended(op.key, ())
            if not is_patch and (self._patches or answers != self._answers):
                stalls, answers = 0, self._answers
                return False
            stalls = stalls + 1 if op.is_stalled() else 0
            now_ms, seconds = op.monotonic_ms(), min(CATCH_UP_SECONDS_MAX, self._context.remaining / 4)
            return stalls == STALLS_MIN or now_ms >= self._ends_ms.setdefault(
                is_patch, now_ms + round(1000 * seconds)
            )

        if is_patch:
            self._patches.add(op)
        try:
            await op.stand_by(is_over)
        finally:
            if is_patch:
                self._patches.discard(op)
                self._answers += 1
                self._ends_ms.pop(False, None)
