"""Moves tasks from an outbox to the broker.

A relay that dies before it has deleted a row submits the task again under the same id, which the broker
ignores. The package's docstring has the rules that keep a key's tasks in order.
"""

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from itertools import groupby
from typing import Any, NamedTuple

from tq import (
    App,
    BadRequest,
    BrokerUnavailable,
    OutcomeUnknown,
    PayloadTooLarge,
    PermissionDenied,
    QueueFull,
    TqError,
    Unsupported,
)
from tq.app.framework import warn_once
from tq.integrations.outbox.namespaces import Selection, describe
from tq.integrations.outbox.ordering import NO_KEYS, Entry, Key, Keys, Scan, Status, waiting_rows
from tq.integrations.outbox.rows import Row, decode, keys_in
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.parsing import Duration, duration_s

BATCH_ROWS_MAX = 500
BATCH_BYTES_MAX = 4 * 1024 * 1024
"""The largest batch. A larger row is a batch of its own."""
FIRST_TIMEOUT_S = 0.9
"""The timeout of a first submit, short enough that the relay learns of a full queue at once."""
SECOND_TIMEOUT_S = 10.0
"""The timeout of a repeated submit, which covers an election or a slow network."""
PAUSE_S = 1.0
"""How long rows are left alone after their queue was full or their broker unavailable."""
FOREIGN_PAUSE_S = 60.0
"""How long the rows of another namespace are skipped before the relay reports them again."""
RETRY_FIRST_S, RETRY_MAX_S = 1, 600
"""A rejected row is retried with this exponential backoff: its permission or dependency may appear."""
HUNG_S = 30.0
"""How long a due row may stay in the outbox before it counts as stalled.

It exceeds the timeouts of a submit.
"""
ERROR_CHARS_MAX = 1_000
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.01, 3600.0

_REJECTIONS = (BadRequest, PayloadTooLarge, PermissionDenied, Unsupported)


class Destination(NamedTuple):
    """Where outbox rows go, for pausing them: a broker's namespace or, with `queue`, one limit in it."""

    backend: str
    queue: str | None = None
    is_scheduled: bool = False


class Pauses:
    """The destinations whose outbox rows are not submitted for now. Threads may share it."""

    def __init__(self, monotonic: Callable[[], float], pause_s: float = PAUSE_S) -> None:
        self._monotonic = monotonic
        self._pause_s = pause_s
        self._until_s: dict[Destination, float] = {}

    def add(self, destination: Destination, at_least_s: float) -> float:
        """Pause a destination, and return the length of the pause in seconds."""
        pause_s = max(self._pause_s, at_least_s)
        self._until_s = {**self._running(), destination: self._monotonic() + pause_s}
        return pause_s

    def current(self) -> set[Destination]:
        return set(self._running())

    def _running(self) -> dict[Destination, float]:
        now_s = self._monotonic()
        return {each: until_s for each, until_s in self._until_s.items() if until_s > now_s}


class BaseRelay(ABC):
    """Submits outbox rows in batches, oldest first. Any number of relays may run.

    A subclass supplies the database access, and gets back the rows that its `_batch` yields.
    """

    def __init__(self, pauses: Pauses, log: logging.Logger, scan: Scan) -> None:
        self.submitted = 0
        self._pauses = pauses
        self._log = log
        self._scan = scan
        self._namespaces: dict[App, str] = {}
        self._start_batch()

    def _start_batch(self) -> None:
        self._is_full = False
        self._keys: dict[int, Keys] = {}
        self._waiting: dict[int, Status] = {}
        self._closed_keys: set[Key] = set()
        """The keys whose other rows must wait for the next batch."""
        self._deferred_ids: list[int] = []

    @property
    def is_contended(self) -> bool:
        """Whether rows of the last batch were waiting for another relay."""
        return any(self._waiting.get(row_id) is Status.BUSY for row_id in self._keys)

    def run_batch(self) -> bool:
        """Handle one batch, and return whether to go on at once. Raises only database errors."""
        self._start_batch()
        with ExitStack() as locks, self._batch() as rows:
            self._keys = {row.id: keys for row in rows if (keys := keys_in(row.spec))}
            own = [row for group in self._groups(rows) if self._check_namespace(group[0]) for row in group]
            self._waiting = self._find_waiting([row for row in own if row.id in self._keys], locks)
            ready = sorted((row for row in own if row.id not in self._waiting), key=lambda row: row.id)
            submitted = sum(self._relay(group) for group in self._groups(ready))
            row_ids = [row.id for row in rows]
        self.submitted += submitted  # only now, because a batch that is rolled back is submitted again
        return self._scan.advance(row_ids, self._waiting, self._is_full)

    @abstractmethod
    def _batch(self) -> AbstractContextManager[Sequence[Row]]:
        """Lock the oldest due rows after `Scan.after_id`, as `_fit` selects them, and commit at the end.

        A row is due if it is neither postponed nor paused.
        """

    @abstractmethod
    def _list(self, last_id: int, task_types: set[str] | None) -> Sequence[Any]:
        """Return the rows up to this id, without locking them.

        Each has `id`, `task_id`, `size`, `is_due`, and what `_backend` and `_route` read.
        """

    @abstractmethod
    def _read_specs(self, row_ids: list[int]) -> Sequence[tuple[int, bytes | memoryview]]: ...

    @abstractmethod
    def _lock_debounced(self) -> AbstractContextManager[bool]:
        """Try to keep other relays from the batch's debounced rows, unless row locks do that."""

    @abstractmethod
    def _submit(self, rows: list[Any]) -> None:
        """Submit rows of one backend, whole or not at all."""

    @abstractmethod
    def _delete(self, rows: list[Any]) -> None: ...

    @abstractmethod
    def _postpone(self, row: Any, error: str, delay_s: int) -> None:
        """Count and record a rejection."""

    @abstractmethod
    def _backend(self, row: Any) -> str:
        """Return a text that is equal for the rows of one broker and namespace."""

    @abstractmethod
    def _route(self, row: Any) -> tuple[App, str]:
        """Return the App that would submit the row, and the row's label. Raises BadRequest without one."""

    def _ask_namespace(self, app: App, call_timeout: float) -> str:
        return app.client.namespace(call_timeout=call_timeout)

    def _fit(self, sizes: Sequence[tuple[int, int]], rows_max: int) -> list[int]:
        """Return the ids of the next batch, given the ids and sizes of up to `rows_max` rows."""
        row_ids = fitting(sizes)
        self._is_full = len(sizes) >= rows_max or len(row_ids) < len(sizes)
        return row_ids

    def _groups(self, rows: Sequence[Row]) -> list[list[Row]]:
        """Split rows by backend. A key's rows stay in order, as one namespace can have several labels."""
        if len({self._backend(row) for row in rows if row.id in self._keys}) <= 1:
            rows = sorted(rows, key=self._backend)
        return [list(group) for _, group in groupby(rows, self._backend)]

    def _find_waiting(self, rows: list[Row], locks: ExitStack) -> dict[int, Status]:
        """Return the rows that must wait because an earlier row has the same `ordered` or `debounce` key.

        The result also has the earlier rows that cannot be submitted now.
        """
        stalled = self._scan.stalled_keys
        entries = {row.id: Entry(row.id, self._keys[row.id], Status.READY) for row in rows}
        if open_rows := [row for row in rows if stalled.isdisjoint(self._keys[row.id])]:
            keys = {key for row in open_rows for key in self._keys[row.id]}
            is_alone = not any(key.is_debounce for key in keys) or locks.enter_context(self._lock_debounced())
            task_types = {key.task_type for key in keys}
            listed = self._list(max(row.id for row in open_rows), None if "" in task_types else task_types)
            present = {(each.id, each.task_id) for each in listed}
            for row in open_rows:  # without row locks, another relay may have submitted it since it was read
                is_shared = not is_alone and any(key.is_debounce for key in self._keys[row.id])
                if is_shared or (row.id, row.task_id) not in present:
                    entries[row.id] = entries[row.id]._replace(status=Status.BUSY)
            others = self._entries_of([each for each in listed if each.id not in entries])
            entries |= {entry.row_id: entry for entry in others if entry.keys & keys}
        return waiting_rows(entries.values(), stalled)

    def _entries_of(self, listed: list[Any]) -> list[Entry]:
        """Return the keys and status of the listed rows outside the batch that are for this relay.

        Each row's task is read only once.
        """
        is_own = {
            name: self._serves(row) for name, row in {self._backend(row): row for row in listed}.items()
        }
        listed = [row for row in listed if is_own[self._backend(row)]]
        before, now_s = self._scan.seen, time.monotonic()
        unread = [(row.id, row.size) for row in listed if (row.id, row.task_id) not in before]
        keys: dict[int, Keys] = {}
        while unread:
            row_ids = fitting(unread[:BATCH_ROWS_MAX])
            keys |= {row_id: keys_in(spec) for row_id, spec in self._read_specs(row_ids)}
            del unread[: len(row_ids)]
        self._scan.seen, entries = {}, []
        for row in listed:
            identity = row.id, row.task_id
            row_keys, since_s = before.get(identity) or (keys.get(row.id, NO_KEYS), now_s)
            self._scan.seen[identity] = row_keys, since_s
            is_busy = row.is_due and now_s - since_s < HUNG_S
            entries.append(Entry(row.id, row_keys, Status.BUSY if is_busy else Status.STALLED))
        return entries

    def _serves(self, row: Any) -> bool:
        try:
            app, label = self._route(row)
        except BadRequest:
            return False
        return app in self._namespaces and Selection.of(app).accepts(label, self._namespaces[app])

    def _check_namespace(self, row: Row) -> bool:
        """Return whether the rows of this backend are the relay's own. If not, pause and report them.

        Nothing is written to another namespace's rows, because that would delay its relay.
        """
        destination = Destination(self._backend(row))
        try:
            app, label = self._route(row)
        except BadRequest:
            return True  # `_submit` fails too, which records the reason in each row
        try:
            selection = Selection.of(app)
            namespace = selection.namespace or self._ask_namespace(app, SECOND_TIMEOUT_S)
        except TqError as error:
            self._pause(destination, error)
            return False
        self._namespaces[app] = namespace
        if not selection.accepts(label, namespace):
            self._skip(destination)
            text = "this relay serves the namespace %r and leaves %s %s and the other rows that are for %s"
            self._log.warning(text, namespace, row.task_type, row.task_id, describe(label))
            return False
        if not label and namespace != DEFAULT_NAMESPACE:
            warn_once(
                f"outbox rows that name no namespace go to {namespace!r}, which the relay's API key selects; "
                f"if some are for {DEFAULT_NAMESPACE!r}, add /{namespace} to the relay's address"
            )
        return True

    def _relay(self, rows: list[Row]) -> int:
        """Submit rows of one backend and return how many the broker took.

        A batch is atomic, so a refused one is halved to find the cause.
        """
        broker, rows = Destination(self._backend(rows[0])), self._unblocked(rows)
        if not rows:
            return 0
        try:
            self._submit(rows)
        except (QueueFull, *_REJECTIONS) as error:
            if len(rows) > 1:
                return self._relay(rows[: len(rows) // 2]) + self._relay(rows[len(rows) // 2 :])
            if isinstance(error, QueueFull):
                self._pause(self._queue(rows[0]), error)
            else:
                self._reject(rows[0], error)
        except TqError as error:
            self._pause(broker, error)
        else:
            self._delete(rows)
            self._closed_keys |= {key for key in self._keys_of(rows) if key.is_debounce}
            return len(rows)
        self._closed_keys |= self._keys_of(rows)
        return 0

    def _unblocked(self, rows: list[Row]) -> list[Row]:
        """Return the rows that can be submitted: not paused, nor behind a row that this batch has left."""
        broker, paused, unblocked = Destination(self._backend(rows[0])), self._pauses.current(), []
        for row in rows:
            keys = self._keys.get(row.id, NO_KEYS)
            if not paused.isdisjoint((broker, self._queue(row))):
                self._closed_keys |= keys
            elif keys & self._closed_keys:
                self._closed_keys |= keys
                self._deferred_ids.append(row.id)
            else:
                unblocked.append(row)
        return unblocked

    def _keys_of(self, rows: list[Row]) -> set[Key]:
        return {key for row in rows for key in self._keys.get(row.id, NO_KEYS)}

    def _queue(self, row: Row) -> Destination:
        return Destination(self._backend(row), row.queue, row.is_scheduled)

    def _pause(self, destination: Destination, error: TqError) -> None:
        pause_s = self._pauses.add(destination, error.retry_after_ms / 1000)
        self._log.warning("tasks stay in the outbox; retrying in %.0f s: %s", pause_s, error.text)

    def _skip(self, destination: Destination) -> None:
        """Keep another namespace's rows out of the next batches."""
        self._pauses.add(destination, FOREIGN_PAUSE_S)

    def _reject(self, row: Row, error: TqError) -> None:
        delay_s = min(RETRY_MAX_S, RETRY_FIRST_S << min(row.rejections, RETRY_MAX_S.bit_length()))
        self._postpone(row, error.text[:ERROR_CHARS_MAX], delay_s)
        text = "%s %s was rejected and stays in the outbox%s; retrying in %d s: %s"
        followers = ", as do later tasks with its key" if row.id in self._keys else ""
        self._log.error(text, row.task_type, row.task_id, followers, delay_s, error.text)


def fitting(sizes: Sequence[tuple[int, int]]) -> list[int]:
    """Return the leading row ids that fit one batch."""
    total = 0
    for count, (_, size) in enumerate(sizes):
        total += size
        if count and total > BATCH_BYTES_MAX:
            return [row_id for row_id, _ in sizes[:count]]
    return [row_id for row_id, _ in sizes]


def submit_rows(
    submit_tasks: Callable[..., object],
    rows: Sequence[Row],
    retry_on: tuple[type[TqError], ...] = (BrokerUnavailable, OutcomeUnknown),
) -> None:
    """Call a client's `submit_tasks` with a short timeout and, after one of `retry_on`, with a long one."""
    specs = [decode(row.spec) for row in rows]
    try:
        submit_tasks(specs, call_timeout=FIRST_TIMEOUT_S)
    except retry_on:
        submit_tasks(specs, call_timeout=SECOND_TIMEOUT_S)


def poll_interval_s(interval: Duration, name: str) -> float:
    """Parse the time between polls of an empty outbox. Raises BadRequest."""
    interval_s = duration_s(interval, name)
    if not INTERVAL_MIN_S <= interval_s <= INTERVAL_MAX_S:
        raise BadRequest(f"{name} is {interval}; it must be from 10ms to 1h")
    return interval_s
