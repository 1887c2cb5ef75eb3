"""Remembers which operation has raised each exception of a run."""

from tq.app.steps.concurrency.failure_tracker import origins
from tq.app.steps.run.operations import Operation


class ErrorOrigins:
    def __init__(self) -> None:
        self._raised: dict[int, tuple[BaseException, Operation]] = {}
        """The origin of each exception, by its id. The exception is kept, so that the id stays its own."""

    def note(self, op: Operation, error: BaseException) -> None:
        """Note that an operation has raised this. Of several nested ones, the innermost counts."""
        self._raised.setdefault(id(error), (error, op))

    def forget(self) -> None:
        self._raised.clear()

    def find(self, error: BaseException) -> Operation | None:
        """Return the operation that raised this exception, or one that it contains or was raised from."""
        return next((self._raised[id(each)][1] for each in origins(error) if id(each) in self._raised), None)
