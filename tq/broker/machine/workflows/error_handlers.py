"""Sends the error handlers of a chain or group that fails."""

from hashlib import blake2b

from tq.broker.machine.commands import SubmitTasks
from tq.broker.machine.decoding import row_decoder
from tq.broker.machine.handlers.submit import submit_tasks
from tq.broker.machine.old_data import HANDLER_AFTER_GROUP_VERSION, HANDLER_EXPIRY_VERSION
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.members import membership, with_later_expiry
from tq.broker.machine.workflows.rows import Child, Composite
from tq.errors import TqError
from tq.messages.workflows import CHAIN, GROUP, TASK
from tq.model.ids import ID_BYTES, to_text
from tq.model.task import DEAD_LETTER, TaskSpec
from tq.workflows.values import with_text_input

_decode_task = row_decoder(TaskSpec)


def send_handlers(state: MachineState, owner: Composite) -> str:
    """Send the error handlers of a chain or group that is about to be dead-lettered.

    Returns text to add to its reason, which names any handler that was refused.
    """
    skipped = _after_failed_group(state, owner) if state.version >= HANDLER_AFTER_GROUP_VERSION else []
    refusals = [_send(state, each, owner.failed_id) for each in (*reversed(skipped), owner)]
    return "".join(f"; its error handler was refused: {error.text}" for error in refusals if error)


def _after_failed_group(state: MachineState, owner: Composite) -> list[Composite]:
    """Return the chains and groups that a failed group keeps from starting, whose error handlers run too.

    A task with a handler is a chain of one, and each further handler adds a chain around it.
    """
    if owner.role != CHAIN or owner.cursor == owner.members or not _ends_in_failed_group(state, owner):
        return []
    found = []
    child = state.workflows.child(owner.seq, owner.cursor)
    while (task := state.live_tasks.get(child.task_id)) is not None and membership(task)[1].role != TASK:
        found.append(inner := state.workflows.composite(child.seq))
        if inner.role != CHAIN or not inner.members:
            break
        child = state.workflows.child(inner.seq, 0)
    return found


def _ends_in_failed_group(state: MachineState, chain: Composite) -> bool:
    """Whether the member at which a chain has stopped is a failed group, or a chain whose last member is."""
    table = state.workflows
    child = table.child(chain.seq, chain.cursor - 1)
    while (role := _failed_role(state, child)) == CHAIN:
        child = table.child(child.seq, table.composite(child.seq).members - 1)
    return role == GROUP


def _failed_role(state: MachineState, child: Child) -> int | None:
    """Return the role of a member that is a dead letter, and None for any other."""
    record = state.find_ended(child.task_id)
    return record.member.role if record and record.member and record.state == DEAD_LETTER else None


def _send(state: MachineState, owner: Composite, failed_id: bytes) -> TqError | None:
    """Count a failure of a chain or group, and submit its error handler if it has one."""
    earlier_failures = owner.failures
    owner.failures += 1
    row = state.workflows.read(rows.handler_key(owner.seq))
    if row is None:
        return None
    fields, input_mode = rows.unpack(row)
    spec = _decode_task(fields)
    if earlier_failures:
        seed = spec.task_id + rows.pack(earlier_failures)
        spec = spec._replace(task_id=blake2b(seed, digest_size=ID_BYTES).digest())
    if input_mode:
        spec = spec._replace(payload=with_text_input(spec.payload, input_mode, to_text(failed_id)))
    if state.version >= HANDLER_EXPIRY_VERSION:
        spec = with_later_expiry(spec, state.clock_ms - state.live_tasks[owner.task_id].created_ms)
    reply = submit_tasks(state, SubmitTasks((spec,)))
    return reply if isinstance(reply, TqError) else None
