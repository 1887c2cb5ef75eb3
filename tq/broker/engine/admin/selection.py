"""Describes the tasks that a bulk retry or deletion has selected, each with the run that it is part of."""

from collections.abc import Container, Sequence
from typing import NamedTuple

from tq.broker.engine.commit.codec import unpack_ended
from tq.broker.engine.queries.runs import workflow_rows
from tq.broker.machine.workflows.rows import Durable, is_being_deleted
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.model.ids import to_text
from tq.model.task import COMPLETED


class Selected(NamedTuple):
    """A task with the seq and state 0 is unfinished or does not exist.

    run_id, run_state: those of its top-level task, which may be itself. An unfinished run has the state 0.
    is_being_deleted: its run has been deleted or restarted.
    """

    seq: int
    task_id: bytes
    state: int
    run_id: bytes
    run_state: int
    is_secondary: bool = False
    is_being_deleted: bool = False

    @property
    def has_failed_run(self) -> bool:
        """Whether its run has ended without completing."""
        return self.run_state > COMPLETED


def read_selected(store: Store, task_ids: Sequence[bytes]) -> list[Selected]:
    """Runs on the disk thread."""
    rows, selected = workflow_rows(store), []
    for task_id, value in zip(task_ids, store.get_many(Table.ENDED, task_ids), strict=True):
        if value is None:
            selected.append(Selected(0, task_id, 0, task_id, 0))
            continue
        record = unpack_ended(value)
        task = Selected(record.seq, task_id, record.state, task_id, record.state, record.is_secondary)
        if (run := rows.run_of(record.member)) is not None:
            ended = store.get(Table.ENDED, run.task_id)
            run_state = 0 if ended is None else unpack_ended(ended).state
            is_discarded = is_being_deleted(run) or (isinstance(run, Durable) and run.is_restarting)
            task = task._replace(run_id=run.task_id, run_state=run_state, is_being_deleted=is_discarded)
        selected.append(task)
    return selected


def why_kept(task: Selected, needed: Container[bytes]) -> str:
    """Explain why a task was not deleted, unless it was just in the wrong state."""
    name, run = f"task {to_text(task.task_id)}", f"run {to_text(task.run_id)}"
    if task.run_id == task.task_id:
        is_needed = task.state and task.task_id in needed
        return f"{name} is kept, because another task still needs its result" if is_needed else ""
    if not task.run_state:
        return f"{name} is part of {run}, which is unfinished; cancel the run or wait for it to end"
    if task.run_state == COMPLETED:
        return f"{name} is part of {run}, which completed; deleting the run deletes the task too"
    return f"{name} is part of {run}, and is deleted only with it"
