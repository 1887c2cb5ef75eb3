"""Checks the things that a run does outside steps, such as sends, against the saved history."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tq.app.control import EndedByTransfer, InDoubt
from tq.app.steps.concurrency.failure_tracker import current_runner
from tq.app.steps.deploys.checker import ReplayChecker
from tq.app.steps.ending import Ending, repeated, urgency
from tq.app.steps.exchanges import EndRun, waiting_for
from tq.app.steps.keys import PLAIN_SEND, SAVED_STEPS, Key
from tq.app.steps.run.operations import Operation, Shared, complete
from tq.app.steps.run.tracebacks import Tracebacks


class SideChecks:
    """Checks what a run does outside steps and waits, and raises Suspended if it must not continue.

    enclosing: the steps that the caller is in.
    """

    def __init__(
        self,
        shared: Shared,
        checker: ReplayChecker,
        ending: Ending,
        tracebacks: Tracebacks,
        enclosing: Sequence[Key],
    ) -> None:
        self._shared = shared
        self._checker = checker
        self._ending = ending
        self._tracebacks = tracebacks
        self._enclosing = enclosing

    def before_plain_send(self, action: str, remedy: str) -> None:
        """Check that a replay does not repeat a send without a step or key.

        May block to load the saved steps.
        """
        checker, replay = self._checker, self._shared.replay
        suspension = None if self._enclosing else self._ending.suspension
        with self._ending_run(PLAIN_SEND) as op:
            if suspension and urgency(suspension) and not isinstance(suspension, EndedByTransfer | InDoubt):
                raise EndRun(repeated(suspension))  # the next run comes here again, as after a drain
            if not replay.is_loaded:
                complete(op.catch_up(replay.load))
            is_waiting = suspension is not None and checker.has_waited and not urgency(suspension)
            checker.check_plain_send(op, action, remedy, is_waiting=is_waiting)

    def on_other_prompt(self, agent: str) -> None:
        with self._ending_run(SAVED_STEPS):
            self._checker.check_prompt(agent)

    @contextmanager
    def comparing_result(self) -> Iterator[None]:
        """Keep a replay check from ending until this block has got a step's result and compared it."""
        checker = self._checker
        checker.unfinished_checks += 1
        try:
            yield
        finally:
            checker.unfinished_checks -= 1
        with self._ending_run(SAVED_STEPS) as op:
            if checker.is_dry and checker.has_seen_all(op):
                raise waiting_for(op.key)

    @contextmanager
    def _ending_run(self, key: Key) -> Iterator[Operation]:
        op = Operation(self._shared, key, self._enclosing, current_runner())
        try:
            yield op
        except EndRun as end:
            raise self._tracebacks.note_stop(self._ending.suspend(op, end)) from None
