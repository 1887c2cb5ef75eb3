"""Completes the fingerprint of each new operation, with the facts that later runs compare."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from tq.app.steps.concurrency.failure_tracker import contexts
from tq.app.steps.deploys.required import find_last_retry_index, rows_saved_by
from tq.app.steps.keys import Key
from tq.app.steps.run.error_origins import ErrorOrigins
from tq.app.steps.run.operations import AsyncOperation, Operation
from tq.app.steps.run.replay import Replay, wait_checksum
from tq.app.steps.saved.fingerprints import (
    AFTER_DEPLOY,
    DECLARED,
    IN_BRANCH,
    IN_HANDLER,
    OPTIONAL,
    StepFingerprint,
)
from tq.app.steps.saved.task_facts import TaskCall, TaskFacts
from tq.messages.workflows import SIGNAL

IS_OPTIONAL: ContextVar[bool] = ContextVar("tq_optional_steps", default=False)


@contextmanager
def optional_steps() -> Iterator[None]:
    """Mark the operations in a block as optional. See `TaskContext.optional_steps`."""
    outer = IS_OPTIONAL.get()
    IS_OPTIONAL.set(True)
    try:
        yield
    finally:
        IS_OPTIONAL.set(outer)  # `reset` fails if the garbage collector closes the coroutine


class Fingerprinter:
    """Records in each new operation's fingerprint where in the code it began, for later replays.

    The threads and asyncio tasks of one run may share it.
    """

    def __init__(self, replay: Replay, origins: ErrorOrigins, call: TaskCall | None) -> None:
        self._replay = replay
        self._origins = origins
        self._unrecorded_call = call
        """The task's own function and arguments, kept until the first step's fingerprint has recorded
        them.
        """

    def complete(self, op: Operation, fingerprint: StepFingerprint) -> None:
        """Add to a new operation's fingerprint where it began, such as in a branch or an exception handler.

        Call in the code that begins the operation. The fingerprint is saved with the operation.
        """
        replay, key = self._replay, op.key
        if not op.is_in_function:
            fingerprint.flags |= IN_BRANCH
            if isinstance(op, AsyncOperation):
                fingerprint.after_wait = wait_checksum(op.last_wait)
        if IS_OPTIONAL.get():
            fingerprint.flags |= OPTIONAL
        fingerprint.deploys = replay.history.deploys + replay.history.has_code_changed
        is_deployed = replay.history.has_code_changed and replay.history.has_begun
        if is_deployed and replay.has_backlog and not fingerprint.flags & OPTIONAL:
            fingerprint.flags |= AFTER_DEPLOY
        if (handled := sys.exception()) is not None:
            self._note_handler(key, handled, fingerprint)
        if "/" in key.name:
            own_name = key.name.removeprefix(op.enclosing[-1].scope) if op.enclosing else key.name
            fingerprint.slashes = 1 + own_name.count("/")
        stored = key
        if replay.names.has_alternative_keys:
            stored = replay.stored(key)
            self._note_aliases(key, stored, fingerprint)
        if stored in replay.saved:
            self._note_retry(stored, fingerprint)
        elif (call := self._unrecorded_call) is not None and not replay.saved and not op.enclosing:
            self._unrecorded_call = None
            fingerprint.task = TaskFacts.of(call)
        replay.fingerprints[stored] = fingerprint

    def _note_handler(self, key: Key, handled: BaseException, fingerprint: StepFingerprint) -> None:
        """Flag the fingerprint of an operation that runs in an exception handler.

        Only the exception of an operation is replayed, so a later run may skip any other handler.
        """
        is_replayed = any(map(self._origins.find, contexts(handled)))
        fingerprint.flags |= IN_HANDLER if is_replayed else OPTIONAL
        if key.kind == SIGNAL:
            fingerprint.last_retry_index = find_last_retry_index(self._replay)

    def _note_aliases(self, key: Key, stored: Key, fingerprint: StepFingerprint) -> None:
        names = self._replay.names
        if names.is_declared(key):
            fingerprint.flags |= DECLARED
        keeps_own_name = names.is_redeclared(key)
        fingerprint.aliases = [
            each[1:] for each in names.alternative_keys(key) if each[1:] != stored[1:] or keeps_own_name
        ]

    def _note_retry(self, stored: Key, fingerprint: StepFingerprint) -> None:
        """Carry facts from a failed or cancelled operation's old fingerprint over to that of its retry."""
        replay = self._replay
        earlier = replay.fingerprint(stored)
        rows_before = rows_saved_by(replay.history, replay.saved[stored].ended_ms)
        fingerprint.retried_at_index = max(earlier.retried_at_index, rows_before)
        fingerprint.confirmed_patches = earlier.confirmed_patches
        fingerprint.task = earlier.task
