"""Decides what a handler's exception means for its task.

For an exception group, the member with the strongest meaning decides.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple

from tq.app.control import (
    INTENDED_ATTRIBUTE,
    Fatal,
    RetryLater,
    Snooze,
    Stopped,
    WorkerKeyRefused,
    is_final,
    marked_outcome,
)
from tq.app.values.failure_classes import untyped
from tq.model.task import PAUSE_ALL

if TYPE_CHECKING:
    from tq.app.tasks.definition import Definition

REFUSED_KEY_DELAY_S = 5


class Meaning(IntEnum):
    """What an exception asks tq to do with its task, weakest first."""

    STOPPED = 0
    SNOOZE = 1
    NOT_RETRYABLE = 2
    """`retry_on` or `no_retry_on` rules out a retry, unless another exception in the group allows one."""
    RETRY = 3
    FATAL = 4
    CLOSED = 5
    """GeneratorExit: the coroutine was abandoned."""


class Decision(NamedTuple):
    """The outcome of an exception.

    error: the first member that has this meaning, or the exception itself if it is no group.
    delay_ms: the longest that any member asks for, or -1.
    pause: as in `SettleItem`. Members that name different limits pause all the task's rates.
    is_unexpected: some member is neither a Snooze, a RetryLater nor a stop.
    """

    meaning: Meaning
    error: BaseException
    delay_ms: int
    pause: str
    is_unexpected: bool


def decide(error: BaseException, definition: Definition | None = None) -> Decision:
    """Decide what a handler's exception means for its task.

    Without a definition, every ordinary error is retryable.
    """
    members = list(_members(error, definition))
    meaning, strongest = max(members, key=lambda member: member[0])
    requests = [each for _, each in members if isinstance(each, Snooze | RetryLater)]
    pauses = {each.pause for each in requests if each.pause}
    return Decision(
        meaning,
        strongest,
        delay_ms=max((each.delay_ms for each in requests), default=-1),
        pause=PAUSE_ALL if len(pauses) > 1 else next(iter(pauses), ""),
        is_unexpected=not all(isinstance(each, Snooze | RetryLater | Stopped) for _, each in members),
    )


def is_snooze(error: BaseException) -> bool:
    """Whether an exception is a Snooze, or a group that acts as one."""
    return decide(error).meaning is Meaning.SNOOZE


def is_deliberate(error: BaseException, definition: Definition | None) -> bool:
    """Whether the code chose this outcome, so that it is no sign of a bug.

    That holds for Fatal, Snooze, RetryLater, a stop, and a class that `no_retry_on` names. A built-in class
    does not count, because a typo raises those too. Nor does an outcome that `if_uncaught` has marked.
    """
    error = untyped(error)
    member = decide(error).error
    if isinstance(member, Fatal | Snooze | RetryLater | Stopped) and _contains(error, member):
        return True
    if definition is None or decide(error, definition).meaning is Meaning.RETRY:
        return False
    declared = tuple(each for each in definition.no_retry_on if each.__module__ != "builtins")
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(lambda each: isinstance(untyped(each), declared)) is not None
    return isinstance(error, declared)


def is_intended(error: BaseException, definition: Definition | None) -> bool:
    """Whether the task's code asked to end with this final error. If not, `on_exhausted` can park the task.

    One such member decides for a group. Unlike `is_deliberate`, this accepts any class in `no_retry_on`.
    """
    error = untyped(error)
    if definition is not None and isinstance(error, definition.no_retry_on):
        return True
    if isinstance(error, BaseExceptionGroup):
        return any(is_intended(each, definition) for each in error.exceptions)
    if is_final(error):  # tq raised it, and its only final TimeoutError is that of a wait or call
        return isinstance(error, TimeoutError) or INTENDED_ATTRIBUTE in vars(error)
    return isinstance(error, Fatal)


def _contains(error: BaseException, member: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(lambda each: each is member) is not None
    return error is member


def _members(error: BaseException, definition: Definition | None) -> Iterator[tuple[Meaning, BaseException]]:
    """Yield each exception in a group, at any depth, with its meaning.

    A group that `retry_on` or `no_retry_on` names decides for its members.
    """
    pending = [(error, True if definition is None else None)]
    while pending:
        each, is_retryable = pending.pop()
        each = untyped(each)
        if is_retryable is None and definition is not None:
            is_named = isinstance(each, definition.no_retry_on) or type(each) in definition.retry_on
            if is_named or not isinstance(each, BaseExceptionGroup):
                is_retryable = definition.is_retryable(each)
        outcome = marked_outcome(each)
        if outcome is not None and (isinstance(outcome, Fatal) or is_retryable is not False):
            each = outcome
        elif isinstance(each, WorkerKeyRefused):
            each = Snooze(REFUSED_KEY_DELAY_S)
        if isinstance(each, BaseExceptionGroup):
            pending += [(member, is_retryable) for member in reversed(each.exceptions)]
        else:
            yield _meaning(each, is_retryable=bool(is_retryable)), each


def _meaning(error: BaseException, *, is_retryable: bool) -> Meaning:
    if isinstance(error, Snooze):
        return Meaning.SNOOZE
    if isinstance(error, Stopped):
        return Meaning.STOPPED
    if isinstance(error, GeneratorExit):
        return Meaning.CLOSED
    if isinstance(error, RetryLater):
        return Meaning.RETRY
    if isinstance(error, Fatal) or is_final(error):
        return Meaning.FATAL
    return Meaning.RETRY if is_retryable else Meaning.NOT_RETRYABLE
