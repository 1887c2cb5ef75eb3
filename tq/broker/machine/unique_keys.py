"""Decides which task holds a unique key, and what a send that is merged into a task changes."""

from collections.abc import Sequence

from tq.broker.machine.old_data import UNSTARTED_FREES_KEY_VERSION
from tq.broker.machine.records import EndedRecord, LiveTask, extras_from_record
from tq.broker.machine.state import MachineState, UniqueKeyOwner
from tq.broker.machine.timers import EXPIRY
from tq.broker.machine.workflows.rows import Durable, WorkflowRows
from tq.broker.tables import Table
from tq.errors import BadRequest
from tq.model.ids import to_text
from tq.model.metadata import ALIASES
from tq.model.options import other_type_error
from tq.model.task import CANCELLED, EXPIRED, TaskSpec


def is_held(state: MachineState, held: UniqueKeyOwner) -> bool:
    """Whether a unique key is still held.

    A task that was dropped before it started keeps its row, so that a retry still has the TTL.
    """
    if held.task_id in state.live_tasks:
        return True
    if held.until_ms <= state.clock_ms:
        return False
    return keeps_key(state, state.workflows, state.find_ended(held.task_id))


def check_holders(state: MachineState, tasks: Sequence[TaskSpec]) -> BadRequest | None:
    """Return an error if a task of another type holds a new task's key, or is about to take it."""
    earlier: dict[str, tuple[str, str]] = {}
    for spec in tasks:
        if not (key := spec.unique_key):
            continue
        holder = earlier.get(key) or _describe_holder(state, key)
        if holder is not None and _is_same_type(state, spec, holder[0]):
            continue
        if spec.task_id in state.live_tasks or state.find_ended(spec.task_id) is not None:
            continue
        if holder is not None:
            return other_type_error(spec.task_type, *holder)
        earlier[key] = spec.task_type, "in the same batch"
    return None


def _describe_holder(state: MachineState, key: str) -> tuple[str, str] | None:
    """Return the type and the id of the task that holds the key."""
    found = find_holder(state, key)
    return None if found is None else (type_of(state, found[1]), to_text(found[0]))


def find_holder(state: MachineState, key: str) -> tuple[bytes, LiveTask | EndedRecord] | None:
    held = state.unique.get(key)
    if held is None or not is_held(state, held):
        return None
    holder = state.live_tasks.get(held.task_id) or state.find_ended(held.task_id)
    assert holder is not None, "deleting a task frees its key"
    return held.task_id, holder


def type_of(state: MachineState, task: LiveTask | EndedRecord) -> str:
    if isinstance(task, LiveTask):
        return task.policy.queue_type.task_type
    return state.queue_types_by_number[task.queue_type].task_type


def _is_same_type(state: MachineState, spec: TaskSpec, task_type: str) -> bool:
    """Whether a key's holder has the same task type as a send.

    A template of `unique` begins with its task's name, so only aliases declare the same one.
    """
    if task_type == spec.task_type or task_type in spec.metadata.get(ALIASES, "").split("\n"):
        return True
    own, other = state.declared.get(spec.task_type), state.declared.get(task_type)
    return own is not None and other is not None and own.options.unique == other.options.unique != ""


def take_key(state: MachineState, key: str, task_id: bytes, until_ms: int) -> None:
    state.unique[key] = UniqueKeyOwner(task_id, until_ms)
    state.write(Table.UNIQUE, key, (task_id, until_ms))


def keeps_key(state: MachineState, rows: WorkflowRows, record: EndedRecord | None) -> bool:
    """Whether a task that has ended keeps its unique key until the TTL has passed."""
    assert record is not None, "deleting a task frees its key"
    return state.version < UNSTARTED_FREES_KEY_VERSION or not _was_dropped_unstarted(rows, record)


def _was_dropped_unstarted(rows: WorkflowRows, record: EndedRecord) -> bool:
    """Whether a task has ended without ever starting.

    A run that ends in a wait, or continues as new, leaves no attempt.
    """
    if record.state not in (CANCELLED, EXPIRED) or record.attempts:
        return False
    extras = extras_from_record(record.extras)
    assert extras is not None, "a task with a key has extras"
    owner = rows.owner(record.seq) if extras.is_owner else None
    return not (extras.restarts or (isinstance(owner, Durable) and owner.has_reached_steps))


def extend_expiry(state: MachineState, task: LiveTask, expires_at_ms: int) -> None:
    """Extend a task's expiry for a merged send.

    A task stands for all the sends that were merged into it, so it expires only when they all have.

    A task with a lease has no timer, but gets one again if the lease is undone.
    """
    extras = task.extras
    assert extras is not None, "a task with a key has extras"
    if not extras.expires_at_ms or 0 < expires_at_ms <= extras.expires_at_ms:
        return
    if not task.attempts:
        state.timers.cancel(extras.expires_at_ms, EXPIRY, task)
        if expires_at_ms:
            state.timers.add(expires_at_ms, task.seq, EXPIRY, task)
    extras.expires_at_ms = expires_at_ms
    state.touched[task.seq] = task
