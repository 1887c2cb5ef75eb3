"""The events of a run that its task's stream depends on. `tq.app.streams` handles them."""

from collections.abc import Callable, Sequence
from typing import Protocol

from tq.app.steps.exchanges import Exchange
from tq.app.steps.keys import Key
from tq.app.steps.run.operations import Operation
from tq.messages.workflows import Step


class StreamEvents(Protocol):
    """Receives the events of one run, from any of its threads and asyncio tasks. A call counts as a wait.

    outside_count: how many values the run has emitted outside steps.
    """

    outside_count: int

    @property
    def is_live(self) -> bool:
        """Whether values are written as they are emitted, rather than compared with an earlier run's."""

    @property
    def is_used(self) -> bool:
        """Whether the run has emitted or restored a value."""

    def on_emit(self, value: object, enclosing: Sequence[Key]) -> Callable[[], Exchange[None]] | None:
        """Add a value from inside these steps. If that needs I/O, return a function to do it instead."""

    async def on_step_starting(self, op: Operation, *, is_resumed: bool) -> None:
        """A step's function is about to be called. is_resumed: again, for the saved steps inside it."""

    def on_step_returned(self, op: Operation) -> Exchange[tuple[bytes, bytes]]:
        """Store the values so far. Return the references to save as `emitted` and `emitted_before`."""

    def on_step_skipped(self, op: Operation, saved: Step) -> None:
        """A step that has emitted values will not be called, because it has a saved outcome."""

    async def on_replayed(self, op: Operation, saved: Step) -> None:
        """The run is about to go on from a saved step, or has come to a saved wait.

        This event is left out unless `SavedHistory.concerns_stream`.
        """

    def on_failed(self, op: Operation) -> None:
        """A step or call has failed, or the code has cancelled an operation. Its values are taken back."""

    async def on_wait_opening(self, op: Operation) -> bytes:
        """Store the values before a new wait. Return the reference to save as `emitted_before`."""

    async def on_wait_ended(self, op: Operation, *, is_new: bool) -> None:
        """A wait has its outcome. is_new: no earlier run can have gone on from it."""

    def on_blocked(self, op: Operation) -> None:
        """An operation ends the run. The steps around it will be called again."""

    def on_child_streaming(self, op: Operation, child_id: bytes) -> Exchange[None]:
        """The run has come to a call with `stream=True`, whose child's values belong in this stream."""

    def on_child_completed(self, op: Operation) -> Exchange[None]:
        """The child of such a call has completed, so its last values can be copied."""

    def on_run_ending(self, *, has_returned: bool, is_waiting: bool) -> Exchange[None]:
        """Store the remaining values and, if the run ends in a wait, where the next run is to continue."""

    def on_run_ended(self) -> None:
        """Give up the values that could not be stored."""
