"""Keeps the options that workers declare for their task types; see "Declared options" in `DESIGN.md`."""

from typing import Any

from tq.broker.machine.commands import DeclareOptions
from tq.broker.machine.decoding import row_decoder
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import CommandHandlers, Declaration, MachineState
from tq.broker.machine.workflows.rows import pack, unpack
from tq.broker.tables import Table
from tq.messages import Done
from tq.messages.declared import DeclaredOptions
from tq.model.limits import DECLARED_TYPES_MAX

OPTIONS_PREFIX = "options/"
"""Prefix of the META keys of the declarations. They sort after the row that holds the version."""

_decode_options = row_decoder(DeclaredOptions)


def declare_options(state: MachineState, command: DeclareOptions) -> Done:
    """Store the options that workers have declared.

    Only types with an option are kept, so that the tasks of other types cost one failed look-up.
    """
    for options in command.types:
        _forget(state, task_type := options.task_type)
        if options != DeclaredOptions(task_type):
            sequence = state.next_sequence()
            state.declared[task_type] = Declaration(sequence, options)
            state.write(Table.META, OPTIONS_PREFIX + task_type, (sequence, pack(options)))
        if len(state.declared) > DECLARED_TYPES_MAX:
            _forget(state, next(iter(state.declared)))
    return Done()


def _forget(state: MachineState, task_type: str) -> None:
    if state.declared.pop(task_type, None) is not None:
        state.write(Table.META, OPTIONS_PREFIX + task_type, None)


def restore_declaration(state: MachineState, record: Any) -> None:
    options = _decode_options(unpack(record[1]))
    state.declared[options.task_type] = Declaration(record[0], options)


def complete_policy(state: MachineState, task: LiveTask) -> None:
    """Give a task that is being leased the timeout and retries that were declared only after its submit."""
    old = task.policy
    options = state.declared[old.queue_type.task_type].options
    declared = options.for_attempts(old.omitted, old.timeout_ms, old.max_retries, old.retry)
    task.policy = state.intern_policy(old.queue_type, old.priority, *declared)


HANDLERS: CommandHandlers = {DeclareOptions: declare_options}
