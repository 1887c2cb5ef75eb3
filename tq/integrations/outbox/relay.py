"""Moves tasks from an outbox to the broker.

A row is deleted only after the broker has acknowledged its task. A relay that dies in between submits the
task again under the same id, which the broker ignores. So row locks only save work: correctness does not
depend on them.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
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
from tq.app.hints import warn_once
from tq.integrations.outbox.namespaces import Selection, describe
from tq.integrations.outbox.rows import Row, decode
from tq.namespaces import DEFAULT_NAMESPACE
from tq.parsing import Duration, duration_s

BATCH_ROWS_MAX = 500
BATCH_BYTES_MAX = 4 * 1024 * 1024
"""A larger row is a batch of its own."""
FIRST_TIMEOUT_S = 0.9
"""Shorter than the second that a full queue asks a client to wait, so that the relay learns of it at once."""
SECOND_TIMEOUT_S = 10.0
"""Covers an election or a slow network."""
PAUSE_S = 1.0
"""How long rows are left alone after their queue was full or their broker unavailable."""
FOREIGN_PAUSE_S = 60.0
"""How long the rows of another namespace are skipped before the relay reports them again."""
RETRY_FIRST_S, RETRY_MAX_S = 1, 600
"""A rejected row is retried with this exponential backoff: its permission or dependency may appear."""
ERROR_CHARS_MAX = 1_000
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.01, 3600.0

_REJECTIONS = (BadRequest, PayloadTooLarge, PermissionDenied, Unsupported)


class Destination(NamedTuple):
    """A namespace of a broker or, with `queue`, the tasks that count towards one of its limits."""

    backend: str
    queue: str | None = None
    is_scheduled: bool = False


class Pauses:
    """The destinations whose rows are left alone for now. Threads may share it."""

    def __init__(self, monotonic: Callable[[], float], pause_s: float = PAUSE_S) -> None:
        self._monotonic = monotonic
        self._pause_s = pause_s
        self._until_s: dict[Destination, float] = {}

    def add(self, destination: Destination, at_least_s: float) -> float:
        """Return the length of the pause in seconds."""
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

    def __init__(self, pauses: Pauses, log: logging.Logger) -> None:
        self.submitted = 0
        self._pauses = pauses
        self._log = log

    def run_batch(self) -> bool:
        """Handle one batch, and return whether any row was due. Raises only database errors."""
        with self._batch() as rows:
            groups = [list(group) for _, group in groupby(sorted(rows, key=self._backend), self._backend)]
            submitted = sum(self._relay(group) for group in groups if self._check_namespace(group[0]))
        self.submitted += submitted  # only now, because a batch that is rolled back is submitted again
        return bool(rows)

    @abstractmethod
    def _batch(self) -> AbstractContextManager[Sequence[Row]]:
        """Lock the oldest rows that are neither postponed nor paused, and commit at the end."""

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
        broker, paused = Destination(self._backend(rows[0])), self._pauses.current()
        rows = [row for row in rows if paused.isdisjoint((broker, self._queue(row)))]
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
            return len(rows)
        return 0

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
        text = "%s %s was rejected and stays in the outbox; retrying in %d s: %s"
        self._log.error(text, row.task_type, row.task_id, delay_s, error.text)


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
