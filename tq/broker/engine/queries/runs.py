"""Finds the run that a task is part of: the top-level task, chain or group above it."""

from __future__ import annotations

from functools import partial

from tq.broker.machine.records import Member
from tq.broker.machine.workflows.rows import Owner, WorkflowRows
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE


def workflow_rows(store: Store) -> WorkflowRows:
    """Return the rows as the disk thread sees them."""
    return WorkflowRows(partial(store.get, KV_TABLE))


def find_run(rows: WorkflowRows, member: Member | None) -> Owner | None:
    """Return None for a task without a parent. It takes two look-ups at any depth."""
    if member is None or not member.parent_seq:
        return None
    parent = rows.owner(member.parent_seq)
    return parent if parent.origin_seq == parent.seq else rows.owner(parent.origin_seq)


def find_run_id(rows: WorkflowRows, member: Member | None) -> bytes | None:
    run = find_run(rows, member)
    return None if run is None else run.task_id
