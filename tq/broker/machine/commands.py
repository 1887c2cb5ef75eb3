"""What the log keeps. A released command never changes its meaning; commands are only added.

Each class is a NamedTuple and stands in the log as an array: [code, fields...] (`engine/entries`). An entry is a
time and a list of commands; the time is the leader's wall clock, stamped when the entry is proposed.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from tq.messages import SettleItem
from tq.task import EndedTask, TaskSpec


class SubmitTasks(NamedTuple):
    """All or none. Reply: Submitted, or BadRequest."""

    tasks: tuple[TaskSpec, ...]


class OpenSession(NamedTuple):
    """A worker registers, for the first time or again. Reply: Registered (grace_ms left 0)."""

    session_id: bytes
    worker_id: str
    queues: tuple[str, ...]
    task_types: tuple[str, ...]
    capacity: int
    holds: tuple[tuple[bytes, int], ...]
    host: str
    pid: int
    version: str


class CloseSession(NamedTuple):
    """A worker is gone; its tasks go back. cause: Cause.RELEASED (it said goodbye) or Cause.LEASE_LOST. Reply: Done."""

    session_id: bytes
    cause: int


class ChangeCapacity(NamedTuple):
    """Reply: Done, or LeaseLost when the session is not open."""

    session_id: bytes
    capacity: int


class ClaimTasks(NamedTuple):
    """Credit beyond the capacity, spent by the next leases. 0 takes back what is unspent. Reply: Done or LeaseLost."""

    session_id: bytes
    credit: int


class DrainSessions(NamedTuple):
    """Hand nothing more to the sessions of this worker id, or to the one of this id as text. Reply: Drained or
    WorkerNotFound."""

    worker: str


class SettleTasks(NamedTuple):
    """Reply: Settled."""

    session_id: bytes
    items: tuple[SettleItem, ...]


class ExtendLeases(NamedTuple):
    """Reply: Settled."""

    session_id: bytes
    items: tuple[tuple[bytes, int, int], ...]


class CancelTask(NamedTuple):
    """Reply: TaskRef, TaskNotFound or InvalidStatus."""

    task_id: bytes
    force: bool


class RetryTask(NamedTuple):
    """Reply: TaskRef, TaskNotFound or InvalidStatus."""

    task_id: bytes
    max_retries: int


class DeleteTasks(NamedTuple):
    """Remove ended tasks with all they left behind; ids of others are passed over. Reply: Purged.

    state: how they must have ended; 0 = anyhow. Whoever looked for them did so some entries ago.
    """

    task_ids: tuple[bytes, ...]
    state: int = 0


class SetPause(NamedTuple):
    """Reply: Done."""

    queue: str
    paused: bool
    reason: str


class ImportTasks(NamedTuple):
    """Tasks that ended elsewhere, kept as ended ones; ids that exist are passed over. Reply: Changed, or BadRequest."""

    tasks: tuple[EndedTask, ...]


class Tick(NamedTuple):
    """Do what has fallen due by the entry's time, at most TICK_TASKS_MAX of it. Reply: Done."""


class RaiseVersion(NamedTuple):
    """Raise the cluster version; a lower one is ignored. Every member must support it. Reply: Done."""

    version: int


class ChangeTask(NamedTuple):
    """Change a waiting task's priority (None keeps it), make it due now, or both.

    Reply: TaskRef, TaskNotFound or InvalidStatus.
    """

    task_id: bytes
    priority: int | None
    run_now: bool


Command: TypeAlias = (
    SubmitTasks
    | OpenSession
    | CloseSession
    | ChangeCapacity
    | ClaimTasks
    | SettleTasks
    | ExtendLeases
    | CancelTask
    | RetryTask
    | DeleteTasks
    | SetPause
    | Tick
    | DrainSessions
    | ImportTasks
    | RaiseVersion
    | ChangeTask
)

COMMAND_CODES: dict[type[Command], int] = {
    SubmitTasks: 1,
    OpenSession: 2,
    CloseSession: 3,
    ChangeCapacity: 4,
    ClaimTasks: 5,
    SettleTasks: 6,
    ExtendLeases: 7,
    CancelTask: 8,
    RetryTask: 9,
    DeleteTasks: 10,
    SetPause: 11,
    Tick: 12,
    DrainSessions: 13,
    ImportTasks: 14,
    RaiseVersion: 15,
    ChangeTask: 16,
}
"""Command class -> its number in the log; never reused (a test keeps the list)."""

GATED_COMMANDS: dict[type[Command], tuple[int, str]] = {
    ChangeTask: (2, "UpdateTask"),
}
"""Commands added after version 1: the cluster version each needs, and the feature's name for errors."""

TICK_TASKS_MAX = 2_000
"""Bounds the time one entry may take to apply."""
