"""Keeps a large result from retention for as long as another task has a copy of its reference.

A task that has ended needs the result too: the replay of its caller reads it again, and so does a retry.
"""

from tq.broker.machine.state import MachineState
from tq.broker.tables import Table
from tq.workflows.results import reference_in

REFERENCE_PREFIX = "reference/"


def note_copy(state: MachineState, holder_seq: int, source_id: bytes, result: bytes) -> None:
    """Call when a task gets a copy of the result of one that may be deleted before it."""
    if reference_in(result) is not None:
        restore_reference(state, holder_seq, source_id)
        state.write(Table.META, f"{REFERENCE_PREFIX}{holder_seq}", (holder_seq, source_id))


def restore_reference(state: MachineState, holder_seq: int, source_id: bytes) -> None:
    state.references[holder_seq] = source_id
    state.count_dependencies((source_id,), 1)


def release_reference(state: MachineState, holder_seq: int) -> None:
    """Call when a task is deleted."""
    if (source_id := state.references.pop(holder_seq, None)) is not None:
        state.count_dependencies((source_id,), -1)
        state.write(Table.META, f"{REFERENCE_PREFIX}{holder_seq}", None)
