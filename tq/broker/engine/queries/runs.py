"""Finds the run that a task is part of: the top-level task, chain or group above it."""

from functools import partial

from tq.broker.engine.commit.codec import unpack_ended
from tq.broker.machine.records import Member
from tq.broker.machine.workflows.rows import Composite, Owner, WorkflowRows, is_being_deleted, owner_key
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE, Table
from tq.model.limits import MEASURED_TASKS_MAX
from tq.model.task import COMPLETED


def workflow_rows(store: Store) -> WorkflowRows:
    """Return a reader of the stored workflow rows, for use on the disk thread."""
    return WorkflowRows(partial(store.get, KV_TABLE))


def find_run_id(rows: WorkflowRows, member: Member | None) -> bytes | None:
    run = rows.run_of(member)
    return None if run is None else run.task_id


def measure_run(store: Store, run: Owner) -> tuple[int, int]:
    """Count a workflow's tasks, and those that have not completed. A large one uses its stored counts."""
    rows, owners = workflow_rows(store), [run]
    tasks, incomplete = 1, int(not _has_completed(store, run.task_id))
    while owners:
        owner = owners.pop()
        is_changing = is_being_deleted(owner) or (not isinstance(owner, Composite) and owner.is_discarding)
        if is_changing or tasks + owner.members > MEASURED_TASKS_MAX:
            total, done = (owner.total, owner.done) if isinstance(owner, Composite) else (owner.members, 0)
            tasks += total
            incomplete += total - done
            continue
        for position in range(owner.members):
            child = rows.child(owner.seq, position)
            tasks += 1
            incomplete += not _has_completed(store, child.task_id)
            if rows.read(owner_key(child.seq)) is not None:
                owners.append(rows.owner(child.seq))
    return tasks, incomplete


def _has_completed(store: Store, task_id: bytes) -> bool:
    value = store.get(Table.ENDED, task_id)
    return value is not None and unpack_ended(value).state == COMPLETED
