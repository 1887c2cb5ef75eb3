"""Finds the saved steps that a replay must reach, and which of them a run has not reached yet.

A saved step is *required* if the code that saved it would reach it again. These are not required:

1. Compensations, cancelled steps, and optional steps such as the answers of `ctx.patched`.
2. A step whose failure was withdrawn. It has no outcome, and the retry calls it again.
3. A step that may have handled such a failure, because the retry may succeed and skip the handler.

For example, take this code, in which `sync` fails once:

    ctx.step("open", ...)
    try:
        ctx.step("sync", ...)
    except Exception:
        ctx.step("alert", ...)
        raise
    ctx.step("close", ...)

The first run saves `open`, the failure of `sync`, and `alert`, and then withdraws the failure. The second
run saves `sync` again, with a `retried_at_index` of 3, and then `close`. So `alert` lies in the *retry
window* of `sync`: after it, and among the first 3 rows. A third run must reach `open`, `sync` and `close`.

Which windows count for a step depends on where it began:

- In an `except` or `finally` block: the windows of all branches.
- Elsewhere in the task's own function: only the windows of that function, whose steps are in order.
- Elsewhere in a branch: none, since it may only have been slower than the step that failed.
"""

from collections.abc import Iterator
from typing import NamedTuple

from tq.app.steps.deploys import old_data
from tq.app.steps.keys import Key
from tq.app.steps.run.replay import Replay
from tq.app.steps.saved.fingerprints import IN_BRANCH, IN_HANDLER, OPTIONAL, StepFingerprint
from tq.app.steps.saved.history import SavedHistory, is_withdrawn
from tq.messages.workflows import COMPENSATION, SIGNAL, STEP, Step


class Unreached:
    """Tracks which of a list of saved steps the run has not reached yet. `first` takes amortized O(1)."""

    def __init__(self, keys: list[Key], replay: Replay) -> None:
        self._keys = keys
        self._replay = replay
        self._passed = 0

    def __contains__(self, key: Key) -> bool:
        return key in self._keys[self._passed :] and not self._replay.has_passed(key)

    def first(self) -> Key | None:
        while (at := self._passed) < len(self._keys):
            if not self._replay.has_passed(self._keys[at]):
                return self._keys[at]
            self._passed = at + 1
        return None

    def is_last_passed(self) -> bool:
        return not self._keys or self._replay.has_passed(self._keys[-1])

    def all(self) -> list[Key]:
        return [key for key in self._keys[self._passed :] if not self._replay.has_passed(key)]


class Required(NamedTuple):
    """The saved steps that a replay must reach, in three views.

    everywhere: all of them, oldest first.
    in_function: those of the task's own function, as opposed to its branches.
    placed: those whose outcomes have a position, in that order.
    """

    everywhere: Unreached
    in_function: Unreached
    placed: Unreached

    @classmethod
    def of(cls, replay: Replay) -> Required:
        keys, saved = list(_required_keys(replay)), replay.saved
        in_function = [key for key in keys if not _is_in_branch(saved[key], replay.fingerprint(key))]
        placed = sorted((key for key in keys if saved[key].position), key=lambda key: saved[key].position)
        return cls(*(Unreached(each, replay) for each in (keys, in_function, placed)))


class _RetryWindow(NamedTuple):
    """The part of the history that was saved before a failed step was retried, by index or by time."""

    rows: int = 0
    until_ms: int = -1

    def covers(self, index: int, step: Step) -> bool:
        return index < self.rows or saved_ms(step) <= self.until_ms

    def including(self, other: _RetryWindow) -> _RetryWindow:
        return _RetryWindow(max(self.rows, other.rows), max(self.until_ms, other.until_ms))


def _required_keys(replay: Replay) -> Iterator[Key]:
    history = replay.history
    anywhere = in_function = _RetryWindow()
    last_retry_index = find_last_retry_index(replay)
    for index, step in enumerate(history.rows):
        if not step.is_awaited or step.is_cancelled or step.kind == COMPENSATION:
            continue
        key = Key(step.kind, step.name, step.occurrence)
        fingerprint = replay.fingerprint(key)
        is_in_branch = _is_in_branch(step, fingerprint)
        is_in_handler = bool(fingerprint.flags & IN_HANDLER)

        if key.kind == SIGNAL and (step.signature or last_retry_index):
            # A signal's row has the index of its arrival, so it may lie before the step that failed. But
            # changed code must not drop a signal that was received after the last retry.
            is_after_retries = history.has_code_changed and fingerprint.last_retry_index == last_retry_index
            is_before_retry = index < last_retry_index and not is_after_retries
            may_have_handled = is_in_handler and (is_before_retry or anywhere.covers(index, step))
        elif is_in_handler or old_data.is_unmarked_branch_step(step):
            may_have_handled = anywhere.covers(index, step)
        else:
            may_have_handled = not is_in_branch and in_function.covers(index, step)

        if not (may_have_handled or is_withdrawn(step) or fingerprint.flags & OPTIONAL):
            yield key

        is_never_called_again = is_withdrawn(step) and history.is_inside_finished_step(key)
        if key.kind == STEP and not is_never_called_again:
            window = _window_of(step, fingerprint)
            anywhere = anywhere.including(window)
            if not is_in_branch:
                in_function = in_function.including(window)


def _window_of(step: Step, fingerprint: StepFingerprint) -> _RetryWindow:
    """Return the part of the history that was saved before a step's retry.

    If the step never failed, that part has nothing that follows the step.
    """
    if is_withdrawn(step):
        return _RetryWindow(fingerprint.retried_at_index, step.ended_ms)
    if fingerprint.retried_at_index:
        return _RetryWindow(fingerprint.retried_at_index)
    return _RetryWindow(until_ms=old_data.retried_until_ms(step))


def find_last_retry_index(replay: Replay) -> int:
    return max((each.retried_at_index for each in list(replay.fingerprints.values())), default=0)


def rows_saved_by(history: SavedHistory, until_ms: int) -> int:
    """Return the length of the history up to the last step that was saved by then."""
    return max((at for at, step in enumerate(history.rows, 1) if saved_ms(step) <= until_ms), default=0)


def saved_ms(step: Step) -> int:
    return step.ended_ms if step.kind == STEP else step.created_ms


def _is_in_branch(step: Step, fingerprint: StepFingerprint) -> bool:
    return bool(fingerprint.flags & IN_BRANCH) or old_data.is_unmarked_branch_step(step)
