"""Lets a raw handler free its thread while its outcome still depends on background work."""

from __future__ import annotations

from concurrent.futures import Future

from tq.worker.attempt import DONE, AttemptResult


class DeferredResult(AttemptResult):
    """The attempt keeps its lease until `final` is done, and is then settled with that result.

    The future must get a result, not an exception, in bounded time. Timeouts and cancellation still apply.
    Only the thread executor goes on to another task meanwhile; the others wait for it.
    """

    final: Future[AttemptResult]

    @classmethod
    def of(cls, final: Future[AttemptResult]) -> DeferredResult:
        """Return a result that waits for `final`."""
        deferred = cls(DONE)  # the cause that the handler's span reports
        deferred.final = final
        return deferred
