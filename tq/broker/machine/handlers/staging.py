"""Batches that take too long for one entry: one command accepts all tasks, and later ones create them."""

from typing import NamedTuple

from tq.broker.machine.commands import AddStagedTasks, StageTasks
from tq.broker.machine.decoding import row_decoder
from tq.broker.machine.gated_fields import as_of_version
from tq.broker.machine.handlers.submit import add_batch, check_batch, check_queue_type_limit
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows.rows import pack, unpack
from tq.broker.tables import Table
from tq.errors import BadRequest
from tq.messages import Done, Submitted
from tq.model.task import TaskSpec

STAGED_PREFIX = "staged/"
"""Prefix of the META keys of the parts. They sort after the row that holds the version."""


class _Part(NamedTuple):
    """A stored part of an accepted batch, whose tasks a later command creates.

    next_name: the part that follows, if any. aliases: those of the earlier parts; see `add_batch`.
    """

    tasks: tuple[TaskSpec, ...]
    next_name: str
    aliases: tuple[tuple[bytes, bytes], ...] = ()


_decode_part = row_decoder(_Part)


def stage_tasks(state: MachineState, command: StageTasks) -> Done | BadRequest:
    parts = command.parts
    if refusal := check_batch(state, tuple([task for part in parts for task in part.tasks])):
        return refusal
    for part, next_name in zip(parts, [*[part.name for part in parts[1:]], ""], strict=True):
        _store(state, part.name, _Part(part.tasks, next_name))
    return Done()


def add_staged_tasks(state: MachineState, command: AddStagedTasks) -> Submitted | BadRequest | Done:
    """Create the tasks of a staged part.

    A dependency that was purged since the batch was accepted counts as resolved.
    """
    row = state.staged.pop(command.name, None)
    if row is None:
        return Done()
    state.write(Table.META, STAGED_PREFIX + command.name, None)
    part = _decode_part(unpack(row))
    aliases = dict(part.aliases)
    reply = check_queue_type_limit(state, part.tasks) or add_batch(state, part.tasks, aliases)
    if aliases and (next_row := state.staged.get(part.next_name)):
        _store(state, part.next_name, _decode_part(unpack(next_row))._replace(aliases=tuple(aliases.items())))
    return reply


def _store(state: MachineState, name: str, part: _Part) -> None:
    state.staged[name] = pack(as_of_version(part, state.version))
    state.write(Table.META, STAGED_PREFIX + name, (name, state.staged[name]))


HANDLERS: CommandHandlers = {StageTasks: stage_tasks, AddStagedTasks: add_staged_tasks}
