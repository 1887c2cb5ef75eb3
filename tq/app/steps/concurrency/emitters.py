"""Delays the end of a run while branches are still emitting values that a step has queued for them."""

FIRST_VALUE_SECONDS = 0.25
"""How long the end of a run is delayed for a busy branch to emit its first value."""
NEXT_VALUE_SECONDS = 1.0
"""How long the end of a run is delayed for a busy branch to emit each further value."""
LINGER_SECONDS_MAX = 10.0
"""The longest that emitting branches can delay the end of a run, since one may never stop."""


class Emitters:
    """Decides how long a run stays open for branches that emit values outside steps.

    A step may have queued those values. A replay skips the step, so any that are left would be lost.

    is_cut_off: a branch was still emitting when its time ran out.
    """

    def __init__(self) -> None:
        self.is_cut_off = False
        self._has_step_run = False
        self._has_emitted = False
        self._has_new_value = False
        self._began_s: float | None = None
        self._ends_s = 0.0

    def on_step_called(self) -> None:
        self._has_step_run = True
        self._began_s = None

    def on_value(self) -> None:
        self._has_emitted = self._has_new_value = True

    def may_finish(self, now_s: float) -> bool:
        """Whether to keep the run open a little longer, so that a busy branch can finish emitting."""
        if not self._has_step_run:
            return False
        if self._began_s is None or self._has_new_value:
            self._ends_s = now_s + (NEXT_VALUE_SECONDS if self._has_emitted else FIRST_VALUE_SECONDS)
        if self._began_s is None:
            self._began_s = now_s
        self.is_cut_off = self._has_new_value and now_s - self._began_s > LINGER_SECONDS_MAX
        self._has_new_value = False
        return now_s < self._ends_s and not self.is_cut_off
