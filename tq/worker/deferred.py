"""Lets a raw handler free its thread while its outcome still depends on background work."""

from concurrent.futures import Future

from tq.worker.results import DONE, AttemptResult


class DeferredResult(AttemptResult):
    """Return this from a handler whose outcome arrives later, in the future `final`.

    The attempt keeps its lease until then. Give the future a result, not an exception, in bounded time.
    Timeouts and cancellation still apply. Meanwhile a thread can run another task, but the async and process
    executors keep the slot occupied.
    """

    final: Future[AttemptResult]

    @classmethod
    def of(cls, final: Future[AttemptResult]) -> DeferredResult:
        """Return a result that waits for `final`."""
        deferred = cls(DONE)  # the cause that the handler's span reports
        deferred.final = final
        return deferred
