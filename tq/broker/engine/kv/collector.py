"""Finds expired fields and the rows of deleted keys, and proposes their removal in steps. Leader only."""

from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import NamedTuple

from tq.broker.engine.commit.proposer import Proposer, ignore_reply
from tq.broker.engine.queries.batcher import ReadBatcher
from tq.broker.machine import kv_rows
from tq.broker.machine.commands import ExpireFields, ReclaimFields
from tq.broker.machine.machine import Machine
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE
from tq.errors import BrokerUnavailable, TqError
from tq.messages import Reply
from tq.telemetry.logs import get_logger

STEP_FIELDS_MAX = 500
"""The most key-value fields that one step removes. One is in flight at a time, to bound an entry's work."""

_log = get_logger("broker")


class Step(NamedTuple):
    """One bounded round of removals from the key-value store.

    first_ms: the earliest due time found, or None. is_full: more may be due.
    """

    commands: list[ExpireFields | ReclaimFields]
    first_ms: int | None
    is_full: bool


class Collector:
    def __init__(
        self,
        store: Store,
        reads: ReadBatcher,
        machine: Machine,
        proposer: Proposer,
        now_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._reads = reads
        self._machine = machine
        self._proposer = proposer
        self._now_ms = now_ms
        # Nothing is due before this time. Scans start here, past the tombstones of earlier steps.
        self._from_ms = 0
        self._is_running = False
        # Callers that arrived after the current scan started, and those that it covers.
        self._waiting: list[Callable[[], None]] = []
        self._covered: list[Callable[[], None]] = []

    def collect(self, done: Callable[[], None] | None = None) -> None:
        """Remove everything that is due now, then call `done`. After an error, the next call continues."""
        if done is not None:
            self._waiting.append(done)
        if not self._is_running:
            self._is_running = True
            self._scan()

    def _scan(self) -> None:
        self._covered += self._waiting
        self._waiting.clear()
        if not self._machine.kv.totals.due_rows:
            self._finish()
            return
        now_ms = self._now_ms()
        job = partial(find_due, self._store, self._from_ms, now_ms)
        self._reads.call(job, partial(self._propose, self._machine.state.clock_ms, now_ms))

    def _propose(self, log_ms: int, until_ms: int, step: Step | Exception) -> None:
        if isinstance(step, Exception):
            if not isinstance(step, BrokerUnavailable):
                _log.error("kv_expiry_failed", f"expired fields cannot be read: {step}")
            self._finish()
            return
        # Entries that the scan did not see add nothing that is due before `log_ms`.
        self._from_ms = min(log_ms, until_ms if step.first_ms is None else step.first_ms)
        if not step.commands:
            self._finish()
        for command in step.commands:
            is_last = command is step.commands[-1]
            on_reply = partial(self._on_applied, step.is_full) if is_last else ignore_reply
            self._proposer.add(command, on_reply, tasks=1 + len(command.fields))

    def _on_applied(self, is_full: bool, reply: Reply | TqError) -> None:
        if is_full and not isinstance(reply, TqError):
            self._scan()
        else:
            self._finish()

    def _finish(self) -> None:
        covered, self._covered = self._covered, []
        self._is_running = False
        if self._waiting:
            self.collect()
        for done in covered:
            done()


def find_due(store: Store, from_ms: int, until_ms: int) -> Step:
    """Find the next expired or deleted key-value fields, as commands to remove them.

    Runs on the disk thread.
    """
    commands: list[ExpireFields | ReclaimFields] = []
    expired: list[tuple[str, int, str]] = []
    first_ms, left = None, STEP_FIELDS_MAX
    for row_key, row in store.scan(KV_TABLE, *kv_rows.due_range(from_ms, until_ms)):
        due_ms, generation, field = kv_rows.due_of(row_key)
        first_ms = due_ms if first_ms is None else first_ms
        if field is None:
            rows = store.scan(KV_TABLE, *kv_rows.field_range(generation, row.decode()))
            fields = [kv_rows.field_of(each) for each, _ in islice(rows, left + 1)]
            next_field = fields.pop() if len(fields) > left else None
            commands.append(ReclaimFields(due_ms, generation, tuple(fields), next_field))
            left -= max(1, len(fields))
        else:
            expired.append((row.decode(), generation, field))
            left -= 1
        if not left:
            break
    if expired:
        commands.append(ExpireFields(tuple(expired)))
    return Step(commands, first_ms, is_full=not left)
