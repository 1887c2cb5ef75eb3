"""Keeps the last progress report of a task that has not completed, from cluster version 4.

A running attempt reports in heartbeats, which only the leader sees. Its last report arrives with its settle
and becomes a row in KV_TABLE. In memory, a task has only the flag `TaskExtras.has_progress`.

    g | seq 8 -> (permille, text)
"""

from typing import TypeAlias

from tq.broker.machine.old_data import STORED_PROGRESS_VERSION
from tq.broker.machine.records import EndedRecord, LiveTask, TaskExtras, extras_from_record
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import WorkflowRows, pack_small, unpack
from tq.messages import SettleItem
from tq.model.task import RETRYING

Report: TypeAlias = tuple[int, str]
"""A progress report, as (permille, text)."""


def store_progress(state: MachineState, task: LiveTask, report: Report | None) -> None:
    """Store a task's progress. An attempt that has reported nothing leaves the earlier report in place."""
    if report is not None and state.version >= STORED_PROGRESS_VERSION:
        task.extras = _write(state, task.seq, task.extras, report)
        state.touched[task.seq] = task


def store_late_progress(state: MachineState, item: SettleItem, seq: int, attempt: int) -> None:
    """Store the report of an attempt that the broker cancelled or timed out, unless the task has moved on."""
    if item.progress is None or state.version < STORED_PROGRESS_VERSION:
        return
    if (task := state.live_tasks.get(item.task_id)) is not None:
        if (task.seq, task.attempts, task.state) == (seq, attempt, RETRYING):
            store_progress(state, task, item.progress)
    elif (record := state.find_ended(item.task_id)) is not None and record.token == item.token:
        extras = _write(state, seq, extras_from_record(record.extras), item.progress)
        state.ended_records[item.task_id] = record._replace(extras=extras.record())


def delete_progress(state: MachineState, seq: int) -> None:
    state.workflows.rows[_key(seq)] = None


def read_progress(rows: WorkflowRows, task: LiveTask | EndedRecord) -> Report | None:
    """Return a task's last stored progress report, if any.

    Only a task that has a stored report costs a read.
    """
    row = rows.read(_key(task.seq)) if task.has_progress else None
    return None if row is None else unpack(row)


def _write(state: MachineState, seq: int, extras: TaskExtras | None, report: Report) -> TaskExtras:
    state.workflows.rows[_key(seq)] = pack_small(report)  # it holds the entry's changes to KV_TABLE
    extras = extras or TaskExtras()
    extras.has_progress = True
    return extras


def _key(seq: int) -> bytes:
    return b"\xffg" + seq.to_bytes(8)
