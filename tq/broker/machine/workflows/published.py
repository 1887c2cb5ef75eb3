"""Stores the values that a task publishes, and deletes them when it is restarted or deleted."""

from tq.broker.machine.commands import SetPublished
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.owners import durable_of, find_leased
from tq.broker.machine.workflows.rows import PublishedIndex
from tq.errors import LeaseLost
from tq.messages import ValuesStored
from tq.model.limits import PUBLISHED_BYTES_MAX, PUBLISHED_NAMES_MAX


def set_published(state: MachineState, command: SetPublished) -> ValuesStored | LeaseLost:
    """Store each value that fits, so that one name too many does not freeze the others."""
    seq = _find_publisher(state, command)
    if isinstance(seq, LeaseLost):
        return seq
    table = state.workflows
    index = table.published(seq)
    if index.last_write[0] == command.token and index.last_write[1] >= command.number:
        return ValuesStored()
    entries = {entry.name: entry for entry, _ in index.entries}
    sizes = {entry.name: size for entry, size in index.entries}
    refused = 0
    # A value that shrinks makes room for the others, so it goes first.
    for entry, value in sorted(
        command.values, key=lambda new: len(new.value) >= sizes.get(new.entry.name, 0)
    ):
        name = entry.name
        if value and _has_room(sizes, name, len(value)):
            table.rows[rows.published_key(seq, name)] = value
            sizes[name] = len(value)
            entries[name] = entry
        elif name in entries and entries[name].digest == entry.digest:
            entries[name] = entry
        else:
            refused += 1
    if entries:
        listed = tuple([(entries[name], sizes[name]) for name in sorted(entries)])
        index = PublishedIndex((command.token, command.number), listed)
        table.rows[rows.published_index_key(seq)] = rows.pack(index)
    return ValuesStored(refused)


def _find_publisher(state: MachineState, command: SetPublished) -> int | LeaseLost:
    """Return the sequence number of the task that publishes, or LeaseLost.

    The task gets a `Durable` row, because its values would otherwise not be deleted with it.
    """
    task = find_leased(state, command.task_id, command.token)
    if not isinstance(task, LeaseLost):
        return durable_of(state, task).seq
    owner = state.workflows.find_stopping(command.task_id, command.token) if command.precedes_save else None
    return task if owner is None else owner.seq


def _has_room(sizes: dict[str, int], name: str, size: int) -> bool:
    total = sum(sizes.values()) - sizes.get(name, 0) + size
    return total <= PUBLISHED_BYTES_MAX and (name in sizes or len(sizes) < PUBLISHED_NAMES_MAX)


def delete_published(state: MachineState, seq: int) -> int:
    """Delete all of a task's values, and return how many it had."""
    table = state.workflows
    entries = table.published(seq).entries
    for entry, _ in entries:
        table.rows[rows.published_key(seq, entry.name)] = None
    if entries:
        table.rows[rows.published_index_key(seq)] = None
    return len(entries)


HANDLERS: CommandHandlers = {SetPublished: set_published}
