"""Delays the end of a run while branches are still emitting values that a step has queued for them."""

import asyncio
import time
from collections.abc import Callable, Sequence
from weakref import WeakValueDictionary

from tq.app.steps.inputs.given import AnyQueue

FIRST_VALUE_SECONDS = 0.25
"""How long the end of a run is delayed for a busy branch to emit its first value."""
NEXT_VALUE_SECONDS = 1.0
"""How long the end of a run is delayed for a busy branch to emit each further value."""
LINGER_SECONDS_MAX = 10.0
"""The longest that emitting branches can delay the end of a run, since one may never stop."""
DRAIN_CHECK_SECONDS = 0.005


class Emitters:
    """Decides how long a run stays open for branches that emit values outside steps.

    A step may have queued those values. A replay skips the step, so any that are left would be lost.
    If a step had a queue, a branch may take any time for each of its values. Otherwise it must keep a pace.

    is_cut_off: a branch was still emitting when its time ran out.
    """

    def __init__(self) -> None:
        self.is_cut_off = False
        self._has_step_run = False
        self._has_emitted = False
        self._has_new_value = False
        self._began_s: float | None = None
        self._ends_s = 0.0
        self._queues: WeakValueDictionary[int, AnyQueue] | None = None
        self._may_have_queued = False
        self._expects_value = False

    def on_step_called(self, queues: Sequence[AnyQueue]) -> None:
        self._has_step_run = True
        self._began_s = None
        if queues:
            self._queues = self._queues or WeakValueDictionary()
            self._queues.update({id(each): each for each in queues})
            self._may_have_queued = True

    def on_value(self) -> None:
        self._has_emitted = self._has_new_value = True
        self._expects_value = self._has_backlog()

    def _has_backlog(self) -> bool:
        return self._queues is not None and not all(each.empty() for each in self._queues.values())

    async def let_drain(
        self, queues: Sequence[AnyQueue], is_busy: Callable[[], bool], seconds: float
    ) -> None:
        """Wait up to `seconds` while branches take values from a step's queues, and emit the last of them.

        is_busy: whether a branch outside steps can go on without another's help.
        """
        size = size_of(queues)
        self._expects_value |= size > 0 or self._has_emitted
        await asyncio.sleep(0)  # a branch that the step has woken takes its first value
        began_s = changed_s = time.monotonic()
        while (now_s := time.monotonic()) < began_s + seconds:
            before, size = size, size_of(queues)
            changed_s = changed_s if size == before else now_s
            # A branch that is inside `emit` may await another task.
            patience_s = (
                LINGER_SECONDS_MAX if is_busy() else NEXT_VALUE_SECONDS * bool(size and self._has_emitted)
            )
            if not (size or self._expects_value) or now_s - changed_s >= patience_s:
                return
            await asyncio.sleep(DRAIN_CHECK_SECONDS)

    def may_finish(self, now_s: float) -> bool:
        """Whether to keep the run open a little longer, so that a busy branch can finish emitting."""
        if not self._has_step_run:
            return False
        if self._began_s is None or self._has_new_value:
            self._ends_s = now_s + (NEXT_VALUE_SECONDS if self._has_emitted else FIRST_VALUE_SECONDS)
        if self._began_s is None:
            self._began_s = now_s
        if self._may_have_queued:  # a branch may hold the last value, although the queue is empty
            self._may_have_queued = False
            self._expects_value = True
        is_overdue = now_s - self._began_s > LINGER_SECONDS_MAX
        self.is_cut_off = is_overdue and (self._has_new_value or (self._has_emitted and self._has_backlog()))
        self._has_new_value = False
        return (now_s < self._ends_s or (self._expects_value and not is_overdue)) and not self.is_cut_off


def size_of(queues: Sequence[AnyQueue]) -> int:
    return sum(each.qsize() for each in queues)
