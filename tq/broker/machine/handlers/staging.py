"""Batches that take too long for one entry: one command accepts all tasks, and later ones create them."""

from __future__ import annotations

from tq.broker.machine.commands import AddStagedTasks, StageTasks, SubmitTasks
from tq.broker.machine.decoding import row_decoder
from tq.broker.machine.handlers.submit import check_kind_limit, submit_tasks
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows.rows import pack, unpack
from tq.broker.tables import Table
from tq.errors import BadRequest
from tq.messages import Done, Submitted

STAGED_PREFIX = "staged/"
"""Prefix of the META keys of the parts. They sort after the row that holds the version."""

_decode_submit = row_decoder(SubmitTasks)


def stage_tasks(state: MachineState, command: StageTasks) -> Done | BadRequest:
    if refusal := check_kind_limit(state, tuple([task for part in command.parts for task in part.tasks])):
        return refusal
    for name, tasks in command.parts:
        state.staged[name] = pack(SubmitTasks(tasks))
        state.write(Table.META, STAGED_PREFIX + name, (name, state.staged[name]))
    return Done()


def add_staged_tasks(state: MachineState, command: AddStagedTasks) -> Submitted | BadRequest | Done:
    row = state.staged.pop(command.name, None)
    if row is None:
        return Done()
    state.write(Table.META, STAGED_PREFIX + command.name, None)
    return submit_tasks(state, _decode_submit(unpack(row)))


HANDLERS: CommandHandlers = {StageTasks: stage_tasks, AddStagedTasks: add_staged_tasks}
