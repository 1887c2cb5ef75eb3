"""What the machine says besides its new state: replies, writes, and hints for the leader.

Effects are hints: the leader acts on them, followers drop them, and whatever one would have caused can be derived
again from the state (a lost delivery is sent again when the worker lists what it holds).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from tq.broker.tables import Table
from tq.errors import TqError
from tq.messages import Reply
from tq.task import Attempt

if TYPE_CHECKING:
    from tq.broker.machine.ready_queue import ReadyQueue
    from tq.broker.machine.records import EndedRecord, LiveTask


class DeliverTasks(NamedTuple):
    """Hand these heads to this session (Deliver, or the answer to its claim)."""

    session_id: bytes
    tasks: tuple[LiveTask, ...]


class RevokeLease(NamedTuple):
    """Tell this session to stop an attempt."""

    session_id: bytes
    task_id: bytes
    token: int
    reason: str


class NotifyDrain(NamedTuple):
    """Tell this session to finish what it holds and go."""

    session_id: bytes


Effect: TypeAlias = DeliverTasks | RevokeLease | NotifyDrain

RowValue: TypeAlias = bytes | tuple[object, ...] | dict[str, str] | None
"""A write's value: bytes as they are, a tuple or map to be packed, None to delete."""


class ApplyResult(NamedTuple):
    """What one entry did.

    replies: one per command, in order: a reply class of `tq.messages` or an error.
    writes: (table, key, record) in order; keys are values (seq, id, name or a tuple of them), which
        `storage/keys` turns into bytes. payloads, metadata: by seq, of tasks submitted by this entry, and
        archived: what the archive must answer for an id from now on: until the writes have reached the store,
        these stand in for it.
    ended: heads that reached an end in this entry, with their final state; for those who wait, and for metrics. A
        later command of the entry may have brought one back or forgotten it: `archived` says what stands.
    changed: every head this entry touched, ended ones too, in the order they were first touched.
    leased: (kind, ms) for every new lease, how long its task had been ready; for metrics.
    attempts: attempts that ended without completing their task, with the head; for metrics, events and the log.
    """

    replies: list[Reply | TqError]
    writes: list[tuple[Table, object, RowValue]]
    effects: list[Effect]
    payloads: dict[int, bytes]
    metadata: dict[int, dict[str, str]]
    archived: dict[bytes, EndedRecord | None]
    ended: list[LiveTask]
    changed: list[LiveTask]
    leased: list[tuple[ReadyQueue, int]]
    attempts: list[tuple[LiveTask, Attempt]]
