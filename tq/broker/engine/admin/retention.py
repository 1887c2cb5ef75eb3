"""Deletes old tasks, on request (`Purge`) and by retention.

Finished tasks are not in memory, so the leader scans the store in short steps and proposes their ids. The
machine skips any that have changed state since.

The index is in submission order, not finish order. To avoid rescanning, the scanner remembers the earliest
update time of each span it has read and skips the span until that is old enough.

- That time remains a lower bound: a task that enters a span later was updated later, and new or imported
  tasks come after all spans.
- Past the spans, tasks are in creation order, so a search stops at the first that is too recent. Imports
  break this order, so everything up to `MachineState.imported_seq` is read once.
- Members of workflows are deleted only with their root. Any number of them can lie in a search's way, so a
  search that reached its row limit is continued if the same request follows soon.
- Spans are in memory only. A restarted node or first-time leader scans again.
- The disk thread owns the spans. It owns a search during a step; the loop owns it between steps.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

from tq.broker.backend import HandlerTable, ReplyCallback
from tq.broker.engine.admin.history_limit import HistoryLimit
from tq.broker.engine.admin.result_expiry import ExpiredResults
from tq.broker.engine.commit.codec import unpack_ended
from tq.broker.engine.commit.proposer import Proposer, ignore_reply
from tq.broker.engine.component import Component
from tq.broker.engine.queries.batcher import ReadBatcher
from tq.broker.engine.queries.pagination import (
    SEQ_MAX,
    STATES,
    STEP_QUEUE_TYPES,
    Bucket,
    IndexPage,
    PageSearch,
    bucket_rows,
)
from tq.broker.engine.queries.scan import Found, Query, Scanner
from tq.broker.machine.commands import CancelTask, DeleteTasks, FreeQueueTypes
from tq.broker.machine.namespaces import DEFAULT_NUMBER
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.state import INDEX_CLASS, MachineState
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.errors import BadRequest, TqError
from tq.messages import ListTasks, Purge, Purged, Reply
from tq.messages.filters import filter_of
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, EXPIRED, IN_PROGRESS
from tq.telemetry.logs import Logger

STEP_ROWS = 200
"""Rows per job on the disk thread: a few milliseconds."""
BUCKET_ROWS = 5
"""The cost of seeking to a bucket, in rows."""
SEARCHED_ROWS_MAX = 20_000
"""Rows per search. At the limit the client gets a reply, and the next search continues from there."""
CONTINUE_MS = 10_000
"""How long a search that reached SEARCHED_ROWS_MAX can be continued."""
SPAN_MS = 60_000
"""Adjacent spans with update times this close are merged, since the same pass would reread both."""


@dataclass(slots=True, eq=False)
class AgeSearch:
    """A search for up to `limit` tasks in one state that were last updated by before_ms.

    began_ms: the time from which before_ms was counted back.
    buckets: those remaining, searched from the last. queue_types: those not yet examined for a bucket.
    above: the seq reached in the current bucket.
    found: the matching ids, which may exceed `limit`. kept: the matches that another task needs.
    now_ms, imported_seq: the machine's values when the step was queued. Any update that the step cannot see
    happens at now_ms or later.
    """

    state: int
    queue_types: list[ReadyQueue]
    _: KW_ONLY
    before_ms: int
    limit: int
    began_ms: int = 0
    buckets: list[Bucket] = field(default_factory=list)
    above: int = 0
    read_rows: int = 0
    kept: int = 0
    now_ms: int = 0
    imported_seq: int = 0
    found: list[bytes] = field(default_factory=list)

    @property
    def has_more(self) -> bool:
        """Whether the search reached a limit before the end."""
        return len(self.found) > self.limit or (not self._is_at_end and self.read_rows >= SEARCHED_ROWS_MAX)

    @property
    def is_done(self) -> bool:
        return self._is_at_end or self.has_more

    @property
    def _is_at_end(self) -> bool:
        return not self.buckets and not self.queue_types

    def find_buckets(self) -> None:
        """Examine the next queue types if no bucket is left. Runs on the loop."""
        if not self.buckets:
            state, queue_types = self.state, self.queue_types[-STEP_QUEUE_TYPES:]
            del self.queue_types[-STEP_QUEUE_TYPES:]
            self.buckets = [(INDEX_CLASS[state], each.number) for each in queue_types if each.counts[state]]


class _Span(NamedTuple):
    """A bucket's rows after the previous span, up to last_seq. None was last updated before touched_ms."""

    last_seq: int
    rows: int
    touched_ms: int


class OldTaskScanner:
    def __init__(self, store: Store, state: MachineState, *, is_retention: bool) -> None:
        """is_retention: also skip the tasks that have a result TTL or a unique key."""
        self._store = store
        self._is_retention = is_retention
        self._dependency_counts = state.dependency_counts
        self._unique = state.unique
        self._live_tasks = state.live_tasks
        self._spans: dict[Bucket, list[_Span]] = {}

    def step(self, search: AgeSearch) -> None:
        """Advance a search by about STEP_ROWS rows. Runs on the disk thread."""
        budget = STEP_ROWS
        while budget > 0 and search.buckets and not search.has_more:
            budget -= BUCKET_ROWS + self._advance(search, budget)

    def forget(self, queue_types: Iterable[int]) -> None:
        """Drop the spans of freed queue types. Runs on the disk thread."""
        for queue_type in queue_types:
            for state_class in INDEX_CLASS.values():
                self._spans.pop((state_class, queue_type), None)

    def _advance(self, search: AgeSearch, rows_max: int) -> int:
        """Scan the next span that may hold old tasks, or past the last span. Return the row count."""
        bucket = search.buckets[-1]
        spans = self._spans.setdefault(bucket, [])
        at = bisect_right(spans, search.above, key=_last_seq)
        while at < len(spans) and spans[at].touched_ms > search.before_ms:
            at += 1
        # Start at the span's beginning, not the search's position: another search may have merged spans.
        start = spans[at - 1].last_seq if at else 0
        end = spans[at].last_seq if at < len(spans) else SEQ_MAX
        rows = bucket_rows(self._store, *bucket, end + 1, above=start, oldest_first=True)
        read, is_rest_young = self._read(search, islice(rows, rows_max), start)
        is_exhausted = read.rows < rows_max
        if is_rest_young or (is_exhausted and end == SEQ_MAX):
            search.buckets.pop()
            search.above = 0
        else:
            read = read._replace(last_seq=end) if is_exhausted else read
            search.above = read.last_seq
        if read.last_seq > start:
            _remember(spans, at, read)
        search.read_rows += read.rows
        return read.rows

    def _read(self, search: AgeSearch, rows: Iterable[tuple[int, bytes]], start: int) -> tuple[_Span, bool]:
        """Return the span read, and whether all later tasks are too recent."""
        last_seq, count, first_ms = start, 0, search.now_ms
        for seq, task_id in rows:
            times = self._times(task_id, search)
            if times is not None:
                created_ms, touched_ms = times
                if created_ms > search.before_ms and seq > search.imported_seq:
                    return _Span(last_seq, count, first_ms), True
                if touched_ms <= search.before_ms:
                    search.found.append(task_id)
                first_ms = min(first_ms, touched_ms)
            last_seq, count = seq, count + 1
        return _Span(last_seq, count, first_ms), False

    def _times(self, task_id: bytes, search: AgeSearch) -> tuple[int, int] | None:
        """Return (created_ms, updated_ms), or None if the task has left the searched state."""
        state = search.state
        if state < COMPLETED:
            task = self._live_tasks.get(task_id)
            return None if task is None or task.state != state else (task.created_ms, task.updated_ms)
        value = self._store.get(Table.ENDED, task_id)
        if value is None:
            return None
        record = unpack_ended(value)
        if record.has_parent or (self._is_retention and record.expiry_key() is not None):
            return record.created_ms, max(search.now_ms, search.before_ms + 1)
        if task_id in self._dependency_counts and record.ended_ms <= search.before_ms:
            search.kept += 1
            return record.created_ms, search.before_ms + 1
        if not self._is_retention:
            return record.created_ms, record.ended_ms
        return record.created_ms, max(record.ended_ms, self._kept_as_of_ms(task_id, record, search))

    def _kept_as_of_ms(self, task_id: bytes, record: EndedRecord, search: AgeSearch) -> int:
        """If the task holds its unique key, return an update time at which to look at it again. Else 0."""
        held = self._unique.get(record.unique_key)
        if held is not None and held.task_id == task_id and held.until_ms > search.began_ms:
            return search.before_ms + held.until_ms - search.began_ms
        return 0


def _remember(spans: list[_Span], at: int, span: _Span) -> None:
    """Record a scanned span, which covers all or the start of the one at this position."""
    if at < len(spans) and spans[at].last_seq == span.last_seq:
        del spans[at]
    if at:
        before = spans[at - 1]
        is_small = before.rows + span.rows <= STEP_ROWS
        if is_small or abs(before.touched_ms - span.touched_ms) < SPAN_MS:
            touched_ms = min(before.touched_ms, span.touched_ms)
            spans[at - 1] = _Span(span.last_seq, before.rows + span.rows, touched_ms)
            return
    spans.insert(at, span)


def _last_seq(span: _Span) -> int:
    return span.last_seq


QUEUE_TYPES_KEPT_MAX = 50
"""With more queue types, one that a purge empties is freed at once and not by the next retention pass."""
RETENTION_CHUNK = 1_000
DELETE_CHUNK_TASKS = 500
"""Tasks per delete command: about 10 ms on the loop, including cancels. Other requests run in between."""
MANY_DEAD_LETTERS = 1_000
"""From this many on, health reports those that no retention deletes."""
PAUSE_S = 0.01
"""The pause between retention steps, which leaves the disk thread mostly free for commits."""

CallLater = Callable[[float, Callable[[], None]], object]
"""(delay in seconds, callback)"""


class Purger(Component):
    def __init__(
        self,
        store: Store,
        reads: ReadBatcher,
        state: MachineState,
        proposer: Proposer,
        *,
        now_ms: Callable[[], int],
        call_later: CallLater,
        completed_max: int,
        history: HistoryLimit,
        logger: Logger,
        scanner: Scanner,
    ) -> None:
        """A maximum of 0 means no limit."""
        self._history = history
        self._logger = logger
        self._scanner = scanner
        self._store = store
        self._completed_max = completed_max
        self._purge_scanner = OldTaskScanner(store, state, is_retention=False)
        self._retention_scanner = OldTaskScanner(store, state, is_retention=True)
        self._expired_results = ExpiredResults(store, state.dependency_counts)
        self._reads = reads
        self._state = state
        self._proposer = proposer
        self._now_ms = now_ms
        self._call_later = call_later
        self._retention_ms: dict[int, int] = {}
        self._is_enforcing = self._is_leader = False
        # By request: when the search was interrupted, and the search.
        self._interrupted: dict[Purge, tuple[int, AgeSearch]] = {}
        # The same for a request with `where`, and its cursor.
        self._cursors: dict[Purge, tuple[int, int]] = {}

    def set_retention(self, retention_ms: int, dead_letter_retention_ms: int) -> None:
        """A retention of 0 is for ever."""
        self._retention_ms = dict.fromkeys((COMPLETED, CANCELLED, EXPIRED), retention_ms)
        self._retention_ms[DEAD_LETTER] = dead_letter_retention_ms

    def handlers(self) -> HandlerTable:
        return {Purge: lambda peer, request, on_reply: self.purge(request, on_reply)}

    def purge(self, request: Purge, on_reply: ReplyCallback) -> None:
        if request.state not in STATES or request.state == IN_PROGRESS:
            on_reply(BadRequest("status: required, and must not be in_progress; cancel running tasks first"))
            return
        warm = [task_id for task_id, wait in self._scanner.warm.items() if wait.state == request.state]
        self._scanner.holds.after_suspending(warm, partial(self._purge_suspended, request, on_reply))

    def _purge_suspended(self, request: Purge, on_reply: ReplyCallback) -> None:
        if request.where is None:
            self._run(self._purge_scanner, request, on_reply, pause_s=0)
        else:
            self._purge_matches(request, on_reply)

    def _purge_matches(self, request: Purge, on_reply: ReplyCallback) -> None:
        """A client repeats the same request, so the leader remembers how far the scan has come."""
        try:
            wanted = filter_of(request)
        except BadRequest as error:
            on_reply(error)
            return
        since_ms = self._now_ms() - CONTINUE_MS
        self._cursors = {key: one for key, one in self._cursors.items() if one[0] > since_ms}
        _, cursor = self._cursors.pop(request, (0, 0))

        def on_deleted(found: Found, reply: Reply | TqError) -> None:
            if isinstance(reply, Purged):
                if found.next_cursor and not reply.more:
                    self._cursors[request] = self._now_ms(), found.next_cursor
                kept = sum(task_id in self._state.dependency_counts for _, task_id in found.rows)
                more = reply.more or bool(found.next_cursor)
                reply = reply._replace(more=more, unreadable=found.unreadable, kept=kept)
            on_reply(reply)

        def on_found(found: Found | TqError) -> None:
            if isinstance(found, TqError):
                on_reply(found)
            else:
                self._delete(request.state, [row[1] for row in found.rows], False, partial(on_deleted, found))

        wanted = wanted._replace(top_level=wanted.top_level or request.state >= COMPLETED)
        self._scanner.select(Query(wanted, cursor=cursor, oldest_first=True), request.limit, on_found)

    def enforce_retention(self) -> None:
        """Delete tasks past their retention, in chunks, then free unused queue types. Call every minute."""
        if self._is_enforcing:
            return
        self._is_enforcing = True
        self._delete_expired_results(self._now_ms())

    def _delete_expired_results(self, now_ms: int) -> None:
        def on_deleted(count: int, reply: Reply | TqError) -> None:
            if isinstance(reply, Purged) and reply.more and (reply.purged or not count):
                self._delete_expired_results(now_ms)
            else:
                self._purge_next_state(list(self._retention_ms))

        def on_read(page: tuple[list[bytes], bool] | Exception) -> None:
            if isinstance(page, Exception):
                self._is_enforcing = False
            else:
                self._delete(COMPLETED, *page, partial(on_deleted, len(page[0])))

        log_ms = self._state.clock_ms
        self._reads.call(
            lambda: self._expired_results.read(now_ms=now_ms, log_ms=log_ms, limit=RETENTION_CHUNK), on_read
        )

    def _purge_next_state(self, states: list[int]) -> None:
        if not states:
            self._trim_history()
            return
        if not self._retention_ms[states[0]]:
            self._purge_next_state(states[1:])
            return
        request = Purge(states[0], self._retention_ms[states[0]], limit=RETENTION_CHUNK)

        def purged(reply: Reply | TqError) -> None:
            more = isinstance(reply, Purged) and reply.more
            self._purge_next_state(states if more else states[1:])

        self._run(self._retention_scanner, request, purged, pause_s=PAUSE_S)

    def _trim_history(self) -> None:
        """Delete completed tasks until the limits on their number and on the size of history are met."""

        def on_excess(fraction: float) -> None:
            totals = self._state.totals
            # Tasks are assumed to be of average size. The next pass measures again.
            count = math.ceil(max(1, sum(totals)) * fraction)
            if count <= totals[COMPLETED] or not self._is_leader:
                self._clear_warning()
            elif self._proposer.number not in self._history.undeletable:
                self._history.undeletable.add(self._proposer.number)
                self._logger.warning("history_limit_exceeded", self._history_problems()[0])
            surplus = totals[COMPLETED] - self._completed_max if self._completed_max else 0
            self._trim_completed(max(surplus, min(count, totals[COMPLETED])), 0)

        self._history.find_excess(self._proposer.number, on_excess)

    def problems(self) -> tuple[str, ...]:
        return (*self._history_problems(), *self._dead_letter_problems())

    def _dead_letter_problems(self) -> tuple[str, ...]:
        count = self._state.totals[DEAD_LETTER]
        if count >= MANY_DEAD_LETTERS:
            count -= sum(queue_type.propagated for queue_type in self._state.queue_types.values())
        if count < MANY_DEAD_LETTERS or self._retention_ms.get(DEAD_LETTER):
            return ()
        return (
            f"{count:,} dead letters take disk space until someone acts; see `tq-admin dead-letters`, and"
            " retry them or run `tq-admin purge --status dead_letter --older-than 30d`",
        )

    def _history_problems(self) -> tuple[str, ...]:
        """The health of `default` is also the node's, so it reports the other namespaces, without names."""
        number, undeletable = self._proposer.number, self._history.undeletable
        if number not in undeletable and not (undeletable and number == DEFAULT_NUMBER):
            return ()
        where = "this namespace" if number in undeletable else "another namespace"
        return (
            f"data that retention cannot delete keeps {where} above its part of persistence.max_history_bytes"
            f" ({self._history.bytes_max:,}), so it loses its results early; finish or purge its waiting"
            " tasks and dead letters, delete keys, or raise the limit",
        )

    def _clear_warning(self) -> None:
        self._history.undeletable.discard(self._proposer.number)

    def on_elected(self) -> None:
        self._is_leader = True

    def on_step_down(self) -> None:
        self._is_leader = False
        self._clear_warning()

    def stop(self) -> None:
        self.on_step_down()

    def _trim_completed(self, count: int, cursor: int) -> None:
        """Delete the `count` earliest submitted completed tasks after the cursor."""
        if count <= 0:
            self._free_queue_types(list(self._state.queue_types.values()))
            return

        def on_page(page: IndexPage | Exception) -> None:
            if isinstance(page, Exception):
                self._is_enforcing = False
                return

            def on_deleted(reply: Reply | TqError) -> None:
                has_more = isinstance(reply, Purged) and page.next_cursor
                self._trim_completed(count - len(page.rows) if has_more else 0, page.next_cursor)

            self._delete(COMPLETED, [task_id for _, task_id in page.rows], False, on_deleted)

        request = ListTasks(COMPLETED, limit=min(count, RETENTION_CHUNK), cursor=cursor, oldest_first=True)
        PageSearch(self._store, self._reads, self._state, request).run(on_page)

    def _free_queue_types(self, queue_types: list[ReadyQueue]) -> None:
        """Free those of the queue types that have no task, a chunk at a time, ending the pass."""
        if not queue_types:
            self._is_enforcing = False
            return
        unused = tuple([each.number for each in queue_types[-RETENTION_CHUNK:] if not any(each.counts)])
        del queue_types[-RETENTION_CHUNK:]
        if unused:
            self._propose_free(
                unused,
                lambda reply: self._free_queue_types([] if isinstance(reply, TqError) else queue_types),
            )
        elif queue_types:
            self._call_later(0, lambda: self._free_queue_types(queue_types))
        else:
            self._is_enforcing = False

    def _free_emptied_queue_types(self) -> None:
        """Free the queue types that the last entry emptied, if there are so many that they slow reports."""
        state = self._state
        if len(state.queue_types) > QUEUE_TYPES_KEPT_MAX:
            unused = tuple([number for number, each in state.changed_counts.items() if not any(each.counts)])
            if unused:
                self._propose_free(unused, ignore_reply)

    def _propose_free(self, numbers: tuple[int, ...], on_reply: ReplyCallback) -> None:
        for scanner in (self._purge_scanner, self._retention_scanner):
            self._reads.call(partial(scanner.forget, numbers), lambda _: None)
        self._proposer.add(FreeQueueTypes(numbers), on_reply, tasks=len(numbers))

    def _run(
        self, scanner: OldTaskScanner, request: Purge, on_reply: ReplyCallback, *, pause_s: float
    ) -> None:
        since_ms = self._now_ms() - CONTINUE_MS
        self._interrupted = {key: one for key, one in self._interrupted.items() if one[0] > since_ms}
        search = self._interrupted.pop(request)[1] if request in self._interrupted else self._search(request)
        search.found, search.read_rows = [], 0

        def on_deleted(reply: Reply | TqError) -> None:
            if isinstance(reply, Purged) and search.has_more and len(search.found) <= search.limit:
                self._interrupted[request] = self._now_ms(), search
            elif isinstance(reply, Purged) and not reply.more:  # earlier replies would count them again
                reply = reply._replace(kept=search.kept)
            on_reply(reply)

        self._advance(scanner, search, on_deleted, pause_s=pause_s)

    def _search(self, request: Purge) -> AgeSearch:
        queue_types = list(self._state.find_queue_types(request.queue, request.task_type))
        now_ms = self._now_ms()
        before_ms = now_ms - request.older_than_ms
        return AgeSearch(
            request.state, queue_types, before_ms=before_ms, limit=request.limit, began_ms=now_ms
        )

    def _advance(
        self, scanner: OldTaskScanner, search: AgeSearch, on_reply: ReplyCallback, *, pause_s: float
    ) -> None:
        """Run the search to its end, pausing `pause_s` between steps, and delete what it finds."""
        search.find_buckets()
        if search.is_done:
            self._delete(search.state, search.found[: search.limit], search.has_more, on_reply)
            return

        def stepped(result: None | Exception) -> None:
            if isinstance(result, Exception):
                on_reply(_as_error(result))
            elif search.is_done or not pause_s:
                self._advance(scanner, search, on_reply, pause_s=pause_s)
            else:
                self._call_later(pause_s, lambda: self._advance(scanner, search, on_reply, pause_s=pause_s))

        search.now_ms, search.imported_seq = self._state.clock_ms, self._state.imported_seq
        self._reads.call(lambda: scanner.step(search), stepped)

    def _delete(self, state: int, task_ids: list[bytes], more: bool, on_reply: ReplyCallback) -> None:
        """Delete tasks in chunks, cancelling waiting ones first. A finished one that is needed stays."""
        is_waiting = state < COMPLETED
        if is_waiting:
            task_ids = self._newest_first(task_ids)

        cancels: list[Reply | TqError] = []

        def result(purged: int, more: bool) -> Purged:
            cancelled = sum(not isinstance(reply, TqError) for reply in cancels)
            return Purged(purged, more, cancelled=max(0, cancelled - purged))

        def delete_from(start: int, purged: int) -> None:
            chunk = tuple(task_ids[start : start + DELETE_CHUNK_TASKS])
            if not chunk:
                on_reply(result(purged, more))
                return

            def on_deleted(reply: Reply | TqError) -> None:
                if isinstance(reply, Purged):
                    self._free_emptied_queue_types()
                    delete_from(start + DELETE_CHUNK_TASKS, purged + reply.purged)
                else:
                    # Report the partial progress; the client's next request gets the error.
                    on_reply(result(purged, True) if purged else reply)

            if is_waiting:
                for task_id in chunk:
                    self._proposer.add(CancelTask(task_id, False), cancels.append)
            command = DeleteTasks(chunk, CANCELLED if is_waiting else state, not is_waiting)
            self._proposer.add(command, on_deleted, tasks=len(chunk))

        delete_from(0, 0)

    def _newest_first(self, task_ids: list[bytes]) -> list[bytes]:
        """Order live tasks so that dependents are cancelled before their dependencies dead-letter them."""
        tasks = [task for task_id in task_ids if (task := self._state.live_tasks.get(task_id)) is not None]
        tasks.sort(key=lambda task: task.seq, reverse=True)
        return [task.task_id for task in tasks]


def _as_error(error: Exception) -> TqError:
    return error if isinstance(error, TqError) else TqError(f"reading the store failed: {error}")
