"""Reads pages of tasks from the index, at a cost that depends on the page and not on the store's size.

The index has one row per task, keyed by (state class, kind, seq). A page merges the non-empty matching
buckets by seq. The cursor is the last seq returned, so it stays valid when tasks change state.

A busy queue leaves many tombstones, and RocksDB skips them about ten times slower in reverse. A bucket that a
newest-first page may exhaust is therefore read forwards and reversed in memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import NamedTuple, TypeAlias

from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.state import INDEX_CLASS, MachineState
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.limits import TEXT_CHARS_MAX
from tq.messages import ListTasks
from tq.task import IN_PROGRESS, PENDING, TaskView

SEQ_MAX = 2**63
OFFSET_MAX = 100_000
STATES = tuple(INDEX_CLASS)
REVERSED_ROWS_MAX = 5_000
"""Rows per page that may be read forwards and reversed: a few milliseconds."""

Bucket: TypeAlias = tuple[int, int]
"""(state class, kind number): a part of the index"""


class PagePlan(NamedTuple):
    """The buckets that a page must read.

    buckets: those with matches, each with its count.
    total: the number of matching tasks.
    found: sorted (seq, task id) of running tasks, which come from memory instead of buckets.
    """

    buckets: tuple[tuple[Bucket, int], ...]
    total: int
    found: tuple[tuple[int, bytes], ...] | None = None


def plan_list(state: MachineState, request: ListTasks, states: tuple[int, ...] = STATES) -> PagePlan:
    """Choose the buckets for a page. Runs on the loop.

    states: the states to list if the request names none.
    """
    kinds = [
        kind
        for kind in state.kinds.values()
        if (not request.queue or kind.queue == request.queue)
        and (not request.task_type or kind.task_type == request.task_type)
    ]
    if request.worker_id and request.state not in (0, IN_PROGRESS):
        return PagePlan((), 0, ())
    if request.worker_id or request.state == IN_PROGRESS:
        return _plan_running(state, kinds, request)
    states = (request.state,) if request.state else states
    buckets: dict[Bucket, int] = {}
    for kind in kinds:
        for one in states:
            if count := kind.counts[one]:
                bucket = INDEX_CLASS[one], kind.number
                buckets[bucket] = buckets.get(bucket, 0) + count
    return PagePlan(tuple(buckets.items()), sum(buckets.values()))


def _plan_running(state: MachineState, kinds: list[ReadyQueue], request: ListTasks) -> PagePlan:
    wanted = {kind.number for kind in kinds}
    found = []
    for session in state.sessions.values():
        for task_id, token in session.held.items():
            task = state.live_tasks.get(task_id)
            if task is None or task.lease is None or task.lease.token != token:
                continue
            if task.policy.kind.number in wanted and request.worker_id in ("", task.lease.worker_id):
                found.append((task.seq, task_id))
    found.sort(reverse=not request.oldest_first)
    return PagePlan((), len(found), tuple(found))


def read_page(
    store: Store, state: MachineState, plan: PagePlan, request: ListTasks
) -> tuple[list[tuple[int, bytes]], int]:
    """([(seq, task id)], next cursor or 0). On the disk thread."""
    above, below = (request.cursor, SEQ_MAX) if request.oldest_first else (0, request.cursor or SEQ_MAX)
    if plan.found is not None:
        rows: Iterator[tuple[int, bytes]] = (row for row in plan.found if above < row[0] < below)
    else:
        scans = (
            [bucket_rows(store, *bucket, below, above=above, oldest_first=True) for bucket, _ in plan.buckets]
            if request.oldest_first
            else scan_newest_first(store, state, plan.buckets, below, wanted=request.offset + request.limit)
        )
        rows = merge(*scans, reverse=not request.oldest_first)
    if request.state == PENDING:
        # Running tasks share the pending index class, so filter them out.
        tasks = state.live_tasks
        rows = (row for row in rows if (task := tasks.get(row[1])) is not None and task.state == PENDING)
    page = list(islice(rows, request.offset, request.offset + request.limit + 1))
    more = len(page) > request.limit
    page = page[: request.limit]
    return page, page[-1][0] if more else 0


def scan_newest_first(
    store: Store, state: MachineState, buckets: Iterable[tuple[Bucket, int]], below: int, *, wanted: int
) -> list[Iterator[tuple[int, bytes]]]:
    """Return one iterator per bucket over (seq, task id) with seq < below, newest first.

    buckets: each with its approximate number of matches.
    wanted: the most rows that the caller takes from all of them together.
    """
    scans = []
    budget = REVERSED_ROWS_MAX
    ordered = sorted(buckets, key=_count)
    # In this case every bucket is exhausted, whatever its size.
    shows_all = sum(map(_count, ordered)) <= wanted
    for bucket, count in ordered:
        is_reversed = count <= wanted and ((rows := _rows_in(state, bucket)) <= budget or shows_all)
        budget -= rows if is_reversed else 0
        scans.append((_reversed_rows if is_reversed else bucket_rows)(store, *bucket, below))
    return scans


def _reversed_rows(store: Store, state_class: int, kind: int, below: int) -> Iterator[tuple[int, bytes]]:
    yield from reversed(list(bucket_rows(store, state_class, kind, below, oldest_first=True)))


def _rows_in(state: MachineState, bucket: Bucket) -> int:
    """Count all rows in the bucket; the pending class includes running tasks."""
    state_class, number = bucket
    kind = state.kinds_by_number.get(number)
    return sum([kind.counts[one] for one in STATES if INDEX_CLASS[one] == state_class]) if kind else 0


def _count(bucket: tuple[Bucket, int]) -> int:
    return bucket[1]


def bucket_rows(
    store: Store, state_class: int, kind: int, below: int, *, above: int = 0, oldest_first: bool = False
) -> Iterator[tuple[int, bytes]]:
    """Yield a bucket's (seq, task id) with above < seq < below, newest first by default."""
    start, stop = keys.index_key(state_class, kind, above + 1), keys.index_key(state_class, kind, below)
    for key, task_id in store.scan(Table.INDEX, start, stop, reverse=not oldest_first):
        yield keys.index_of(key)[2], task_id


SHOWN_BYTES_MAX = 2 * 1024 * 1024
"""Bytes of results and errors per page. gRPC clients accept 4 MiB, and the other fields of 1,000 tasks need
less than half of that.
"""
READ_BYTES_MAX = 32 * 1024 * 1024
"""Bytes read per page, including results that then turn out not to fit."""


class PageBudget:
    """Limits the results and attempt histories in a page, which could otherwise stall the broker.

    A task that exceeds the budget is still listed, without those fields. `GetTask` returns them.
    """

    def __init__(self) -> None:
        self._shown_left = SHOWN_BYTES_MAX
        self._read_left = READ_BYTES_MAX

    @property
    def may_read(self) -> bool:
        """Whether another result may be read. If not, its size is not reported either."""
        return self._read_left > 0

    def fit(self, view: TaskView) -> TaskView:
        """Charge the view to the budget, or drop its result and attempts and truncate its error."""
        size = variable_size(view)
        self._read_left -= size
        if size <= self._shown_left:
            self._shown_left -= size
            return view
        return view._replace(result=None, attempts=(), error=view.error[:TEXT_CHARS_MAX])


def variable_size(view: TaskView) -> int:
    """Return the approximate size of the view's result and errors."""
    return len(view.result or b"") + sum(len(attempt.error) for attempt in view.attempts)
