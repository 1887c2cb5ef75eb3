"""Holds the workflow rows that the current log entry has changed, and the workflows with work to do."""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import islice, takewhile

from tq.broker.machine.effects import RowValue
from tq.broker.machine.workflows.rows import (
    IDLE,
    Composite,
    Durable,
    Owner,
    StepRecord,
    WorkflowRows,
    chunk_key,
    owner_key,
    pack_owner,
    pack_step,
    step_key,
    stopping_key,
)
from tq.broker.tables import KV_TABLE, Table

AGENDA_PREFIX = "workflow/"
"""The prefix of the META rows that list the workflows with work to do, in the order of their turns."""
RECENT_OWNERS_MAX = 2_000
"""How many chains, groups and durable tasks stay cached after a write.

A task that saves a step is likely to save another.
"""
ALARMS_MAX = 1_000
"""The most workflow timers that one log entry fires. Ticks fire the rest."""


class WorkflowTable(WorkflowRows):
    """The workflow rows, including the changes of the log entry that is being applied.

    Code outside `Machine.apply` must read `stored` instead.

    rows: those that the entry wrote, None for a removal. They serve reads until they reach the store.
    agenda: owner seq -> its turn, in ascending order of turns. An owner is on it while its phase has work.
    alarms: owner seq -> (turn, time) at which its pass stops waiting, by turn. One that is due before an
    earlier one, as the second of two stopped calls can be, is late by at most FINISH_MS.
    forwarded_bytes: what the entry has copied from children's streams to their callers'.
    replied_bytes: the large values in the entry's replies; see `large_replies`.
    """

    def __init__(self, read_stored: Callable[[bytes], bytes | None]) -> None:
        super().__init__(self._read)
        self.stored = WorkflowRows(read_stored)
        self.rows: dict[bytes, bytes | None] = {}
        # A plain dict would scan its deleted entries for each first item.
        self.agenda: OrderedDict[int, int] = OrderedDict()
        self.alarms: OrderedDict[int, tuple[int, int]] = OrderedDict()
        self.forwarded_bytes = self.replied_bytes = 0
        self._alarm_rows: dict[int, tuple[int, int, int] | None] = {}
        self._stored_turns: dict[int, int] = {}
        self._rescheduled: dict[int, None] = {}
        self._owners: dict[int, Owner] = {}
        self._recent: dict[int, Owner] = {}

    @property
    def has_changes(self) -> bool:
        return bool(self._owners or self.rows or self._alarm_rows)

    def begin_entry(self) -> None:
        self.forwarded_bytes = self.replied_bytes = 0
        if self.rows:
            self.rows = {}

    def _read(self, key: bytes) -> bytes | None:
        return self.rows[key] if key in self.rows else self.stored.read(key)

    def owner(self, seq: int) -> Owner:
        """Return the row of a chain, group or durable task. It is written back when the log entry ends."""
        owner = self._owners.get(seq)
        if owner is None:
            owner = self._recent.pop(seq) if seq in self._recent else super().owner(seq)
            self._owners[seq] = owner
        return owner

    def has_owner(self, seq: int) -> bool:
        return seq in self._owners or self.read(owner_key(seq)) is not None

    def ancestry(self, composite: Composite) -> Iterator[Composite]:
        """Yield the chain or group and those around it, up to its root."""
        yield composite
        while composite.depth:
            composite = self.composite(composite.parent_seq)
            yield composite

    def add_owner(self, owner: Owner) -> None:
        self._owners[owner.seq] = owner

    def remove_owner(self, owner: Owner) -> None:
        del self._owners[owner.seq]
        self.rows[owner_key(owner.seq)] = None

    def write_step(self, owner: Durable, number: int, step: StepRecord) -> StepRecord:
        self.rows[step_key(owner.seq, number)] = pack_step(step)
        return step

    def find_stopping(self, task_id: bytes, token: int) -> Durable | None:
        """Return the task that was cancelled under this lease, unless the lease has been settled since."""
        seq = self.number(stopping_key(task_id, token))
        return None if seq is None else self.durable(seq)

    def end_stopping(self, owner: Durable) -> None:
        if owner.stopping_token:
            self.rows[stopping_key(owner.task_id, owner.stopping_token)] = None
            owner.stopping_token = 0

    def begin_phase(self, owner: Owner, phase: int, turn: int) -> None:
        """Move a task or workflow to another phase, whose walk over the members replaces the current one."""
        owner.phase, owner.cursor = phase, 0
        self.remove_alarm(owner.seq)
        if isinstance(owner, Composite):
            for number in range(owner.chunks):
                self.rows[chunk_key(owner.seq, number)] = None
            owner.active = owner.chunks = owner.collected_bytes = 0
        if phase != IDLE:
            self.schedule(owner.seq, turn)

    def schedule(self, seq: int, turn: int) -> None:
        """Queue a task or workflow for background work, unless it is queued.

        `turn` is a new sequence number.
        """
        if seq not in self.agenda:
            self.agenda[seq] = turn
            self._rescheduled[seq] = None

    def take_next(self) -> Owner:
        seq, _ = self.agenda.popitem(last=False)
        self._rescheduled[seq] = None
        return self.owner(seq)

    def set_alarm(self, seq: int, turn: int, due_ms: int) -> None:
        """Queue a task or workflow for background work at `due_ms`, unless it begins another phase first."""
        self.alarms[seq] = turn, due_ms
        self._alarm_rows[turn] = seq, turn, due_ms

    def next_alarm_ms(self) -> int | None:
        return next(iter(self.alarms.values()))[1] if self.alarms else None

    def take_due_alarms(self, now_ms: int) -> list[int]:
        due = takewhile(lambda seq: self.alarms[seq][1] <= now_ms, self.alarms)
        taken = list(islice(due, ALARMS_MAX))
        for seq in taken:
            self.remove_alarm(seq)
        return taken

    def remove_alarm(self, seq: int) -> None:
        if seq in self.alarms:
            self._alarm_rows[self.alarms.pop(seq)[0]] = None

    def restore(self, seq: int, turn: int, due_ms: int = 0) -> None:
        if due_ms:
            self.alarms[seq] = turn, due_ms
        else:
            self.agenda[seq] = self._stored_turns[seq] = turn

    def emit(self, writes: list[tuple[Table, object, RowValue]]) -> None:
        """Append the final state of each row that the entry changed."""
        for seq, owner in self._owners.items():
            self.rows[owner_key(seq)] = pack_owner(owner)
        writes += [(KV_TABLE, key, row) for key, row in self.rows.items()]
        for seq in self._rescheduled:
            if (turn := self._stored_turns.pop(seq, None)) is not None:
                writes.append((Table.META, _agenda_key(turn), None))
            if (turn := self.agenda.get(seq)) is not None:
                self._stored_turns[seq] = turn
                writes.append((Table.META, _agenda_key(turn), (seq, turn)))
        if self._alarm_rows:
            writes += [(Table.META, _agenda_key(turn), row) for turn, row in self._alarm_rows.items()]
            self._alarm_rows.clear()
        self._recent.update(self._owners)
        if len(self._recent) > RECENT_OWNERS_MAX:
            self._recent.clear()
        self._owners.clear()
        self._rescheduled.clear()


def _agenda_key(turn: int) -> str:
    return f"{AGENDA_PREFIX}{turn:020d}"
