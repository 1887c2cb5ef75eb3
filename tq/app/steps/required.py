"""Finds the saved steps that the code which saved them would reach again, and which of them a run has not."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from tq.app.steps.fingerprints import IN_BRANCH, IN_HANDLER, OPTIONAL, StepFingerprint
from tq.app.steps.keys import Key
from tq.app.steps.replay import Replay
from tq.messages.workflows import COMPENSATION, SIGNAL, STEP, WAITING, Step


class Unreached:
    """Those of some saved steps that the run has not passed. Each is passed once, so `first` is O(1)."""

    def __init__(self, keys: list[Key], replay: Replay) -> None:
        self._keys = keys
        self._replay = replay
        self._passed = 0

    def first(self) -> Key | None:
        while (at := self._passed) < len(self._keys):
            if not self._replay.has_passed(self._keys[at]):
                return self._keys[at]
            self._passed = at + 1
        return None

    def all(self) -> list[Key]:
        return [key for key in self._keys[self._passed :] if not self._replay.has_passed(key)]


class Required(NamedTuple):
    """in_function: those of the task's own function. placed: those that have a position, in that order."""

    everywhere: Unreached
    in_function: Unreached
    placed: Unreached

    @classmethod
    def of(cls, replay: Replay) -> Required:
        keys, saved = list(_required(replay)), replay.saved
        in_function = [key for key in keys if not _is_in_branch(saved[key], replay.fingerprint(key))]
        placed = sorted((key for key in keys if saved[key].position), key=lambda key: saved[key].position)
        return cls(*(Unreached(each, replay) for each in (keys, in_function, placed)))


class _Retried(NamedTuple):
    """The steps after a failure that was withdrawn, up to this index or this time, may have handled it."""

    rows: int = 0
    until_ms: int = -1

    def covers(self, index: int, step: Step) -> bool:
        return index < self.rows or _saved_ms(step) <= self.until_ms

    def including(self, other: _Retried) -> _Retried:
        return _Retried(max(self.rows, other.rows), max(self.until_ms, other.until_ms))


def _required(replay: Replay) -> Iterator[Key]:
    """Leave out the steps that may have handled a withdrawn failure, since its retry may have succeeded."""
    anywhere = in_function = _Retried()
    last_retry_index = last_retry_index_of(replay)
    for index, step in enumerate(replay.history):
        if not step.is_awaited or step.is_cancelled or step.kind == COMPENSATION:
            continue
        fingerprint = replay.fingerprint(key := Key(step.kind, step.name, step.occurrence))
        is_in_branch, is_withdrawn = (
            _is_in_branch(step, fingerprint),
            (key.kind, step.state) == (STEP, WAITING),
        )
        if key.kind == SIGNAL and (step.signature or last_retry_index):  # it has the index of its arrival
            # Changed code must not drop a signal that was received after the last retry.
            is_later = replay.has_code_changed and fingerprint.last_retry_index == last_retry_index
            is_covered = (last_retry_index > index and not is_later) or anywhere.covers(index, step)
            has_handled = is_covered and bool(fingerprint.flags & IN_HANDLER)
        elif fingerprint.flags & IN_HANDLER or (is_in_branch and not step.signature):
            has_handled = anywhere.covers(index, step)
        else:
            has_handled = not is_in_branch and in_function.covers(index, step)
        if not (has_handled or is_withdrawn or fingerprint.flags & OPTIONAL):
            yield key
        if key.kind == STEP and not (is_withdrawn and replay.is_inside_saved(key)):
            # In the steps of an earlier release, only a later time than that of the next shows a retry.
            retried = _Retried(until_ms=step.ended_ms - (not is_withdrawn))
            if fingerprint.retried_at_index:
                retried = _Retried(fingerprint.retried_at_index, step.ended_ms if is_withdrawn else -1)
            anywhere = anywhere.including(retried)
            in_function = in_function if is_in_branch else in_function.including(retried)


def last_retry_index_of(replay: Replay) -> int:
    return max((each.retried_at_index for each in list(replay.fingerprints.values())), default=0)


def count_until(replay: Replay, until_ms: int) -> int:
    """Return the length of the history up to the last step that was saved by then."""
    return max((at for at, step in enumerate(replay.history, 1) if _saved_ms(step) <= until_ms), default=0)


def _saved_ms(step: Step) -> int:
    return step.ended_ms if step.kind == STEP else step.created_ms


def _is_in_branch(step: Step, fingerprint: StepFingerprint) -> bool:
    return bool(fingerprint.flags & IN_BRANCH if step.signature else step.position)
