"""Warns of mistakes in a task's code that show once its run has ended."""

from collections.abc import Callable, Collection

from tq.app.running import RunningTask
from tq.app.steps.exchanges import BestEffort, Exchange, request
from tq.app.steps.keys import LISTED_MAX, Key, listed
from tq.app.steps.run.replay import Replay
from tq.app.steps.saved.fingerprints import PATCH_ANSWER
from tq.messages.workflows import CALL, COMPENSATION, SIGNAL, STEP, TIMED_OUT, WAITING, LoadSteps


class Mistakes:
    """Logs advice about likely mistakes in a task's code, from what one run has done. It changes nothing."""

    def __init__(self, context: RunningTask, replay: Replay) -> None:
        self._context = context
        self._replay = replay

    def warn_of_rename(self, required: Callable[[], Collection[Key]], *, is_cut_short: bool) -> None:
        """Warn if the run began a new step and left out a saved one, which is how a rename looks."""
        replay = self._replay
        new = [] if replay.has_reached_all else replay.new_steps()
        if not new:
            return
        left = self._left_out(new, set(required()))
        if is_cut_short:  # it might have come to the steps after the last one that it reached
            position = {key: number for number, key in enumerate(replay.saved)}
            last = max(position.get(key, -1) for key in list(replay.reached))
            left = [key for key in left if position[key] < last]
        if not left:
            return
        text = (
            f"this run started {listed(new)} and never reached the saved {listed(left)}, so work may have"
            " been repeated; if a step was renamed, declare it with ctx.renamed(old, to=new)"
        )
        replay.warn("step_not_reached", text)

    def _left_out(self, new: list[Key], required: set[Key]) -> list[Key]:
        """Return the unreached saved steps whose work the run's new steps may have repeated."""
        replay = self._replay
        new_undo_tasks = {replay.fingerprint(key).function for key in new if key.kind == COMPENSATION}
        if new_undo_tasks:
            new_undo_tasks.add("")  # the task of a compensation without a fingerprint is unknown

        def may_be_repeated(key: Key) -> bool:
            if key.kind == COMPENSATION:  # it stays registered, so only a new one of its task repeats it
                return replay.fingerprint(key).function in new_undo_tasks
            return key in required and (key.kind, replay.saved[key].state) != (SIGNAL, TIMED_OUT)

        return list(filter(may_be_repeated, replay.unreached()))

    def warn_of_changing_names(self) -> None:
        """Warn if a failing run saved steps under new names instead of replaying the old ones.

        Such steps do not count as progress, so they do not reset the count of failures.
        """
        replay = self._replay
        new = replay.new_steps()
        is_stuck = new and replay.added and not self._context.has_progressed
        if is_stuck and not replay.history.has_code_changed and replay.unreached():
            replay.warn(
                "step_named_after_attempt",
                f"{listed(new)} only took the place of steps that this run did not replay, as when a name has"
                " the attempt in it, so the count of failures is not reset; give each step a fixed name",
            )

    def warn_of_futile_retry(self) -> None:
        """Warn if a retry failed after only replaying saved outcomes, since every retry will do the same."""
        replay = self._replay
        outcomes = [key for key in self._outcomes() if not replay.fingerprint(key).flags & PATCH_ANSWER]
        has_only_replayed = not (replay.added or replay.new_steps())
        if outcomes and self._context.delivery.attempt > 1 and has_only_replayed:
            replay.warn(
                "retry_without_progress",
                "this run only replayed saved steps and failed; if a bug is the cause, deploy a fix and, if"
                " the task has stopped, run `tq-admin retry ID`; if a saved result is the cause, run its step"
                " and those after it again with `tq-admin retry ID --from-step NAME`; the last saved are"
                f" {listed(outcomes[-LISTED_MAX:])}",
            )

    def warn_of_futile_snooze(self, *, has_called_step: bool) -> None:
        """Warn if a run snoozes right after a saved outcome, since every later run may do the same."""
        replay, outcomes = self._replay, self._outcomes()
        if not outcomes or self._context.delivery.attempt <= 1 or replay.added:
            return
        last = replay.saved.get(outcomes[-1])
        if last is None or last.state == WAITING:
            return
        if last.state == TIMED_OUT and last.kind == SIGNAL:
            advice = "wait with ctx.wait_for_signal, or poll in a loop with ctx.sleep"
        elif not has_called_step:
            advice = "raise Snooze inside the step, or repeat it in a loop with ctx.sleep"
        else:
            return
        replay.warn(
            "snooze_without_progress",
            f"this run replayed the saved outcome of {outcomes[-1]} and snoozed; if that outcome is why,"
            f" every run will, so {advice}",
        )

    def _outcomes(self) -> list[Key]:
        """Return the operations that have given the code a value, in order."""
        return [key for key in list(self._replay.reached) if key.kind in (STEP, CALL, SIGNAL)]

    def warn_of_unread_signals(self) -> Exchange[None]:
        delivery = self._context.delivery
        page = yield BestEffort(request(LoadSteps(delivery.task_id, delivery.token)))
        unread = [Key(SIGNAL, step.name, 1) for step in (page.steps if page else ()) if not step.is_awaited]
        self._replay.warn(
            "signals_unread",
            f"the task returned with unread signals ({listed(unread) or self._replay.unread_signals}); call"
            " ctx.continue_as_new to keep them, pass them to a successor with ctx.forward_signals, or read"
            " them with ctx.receive(..., timeout=0, close=True) until it returns None",
        )
