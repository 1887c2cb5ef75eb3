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
        """Whether emitted values are written to the stream at once, and not compared with an earlier
        run's.
        """

    @property
    def is_used(self) -> bool:
        """Whether the run has emitted or restored a value."""

    def on_emit(self, value: object, enclosing: Sequence[Key]) -> Callable[[], Exchange[None]] | None:
        """Add a value that was emitted in the `enclosing` steps, or return an exchange if that needs I/O."""

    async def on_step_starting(self, op: Operation, *, is_resumed: bool) -> None:
        """Note that a step's function is about to be called.

        is_resumed: it is called again, to reach the saved steps inside it.
        """

    def on_step_returned(self, op: Operation) -> Exchange[tuple[bytes, bytes]]:
        """Store the values so far, because a step has returned.

        Returns the references that the step saves as `emitted` and `emitted_before`.
        """

    def on_step_skipped(self, op: Operation, saved: Step) -> None:
        """Account for the values that a step emitted in an earlier run, since this run skips its function."""

    async def on_replayed(self, op: Operation, saved: Step) -> None:
        """Note that the run is about to continue from a saved step, or has come to a saved wait.

        This event is left out unless `SavedHistory.concerns_stream`.
        """

    def on_failed(self, op: Operation) -> None:
        """Take back the values of a step or call that has failed, or that the code has cancelled."""

    async def on_wait_opening(self, op: Operation) -> bytes:
        """Store the values before a new wait. Return the reference to save as `emitted_before`."""

    async def on_wait_ended(self, op: Operation, *, is_new: bool) -> None:
        """Note that a wait has its outcome. `is_new` means that no earlier run continued from it."""

    def on_blocked(self, op: Operation) -> None:
        """Note that an operation ends the run, so the steps around it will be called again."""

    def on_child_streaming(self, op: Operation, child_id: bytes) -> Exchange[None]:
        """Begin to copy a child's values into this stream, for a call with `stream=True`."""

    def on_child_completed(self, op: Operation) -> Exchange[None]:
        """Copy the last values of a child that was called with `stream=True` and has completed."""

    def on_run_ending(self, *, has_returned: bool, is_waiting: bool) -> Exchange[None]:
        """Store the remaining values and, if the run ends in a wait, where the next run is to continue."""

    def on_run_ended(self) -> None:
        """Drop the emitted values that could not be stored, because the run has ended."""
