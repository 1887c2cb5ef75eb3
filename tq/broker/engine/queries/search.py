"""Searches tasks by scanning the index newest first. There is no search index, so writes cost nothing more.

Status, queue and type select index buckets. A time range selects seqs, because tasks are created in seq
order; only imported tasks, up to `MachineState.imported_seq`, break that order. Arguments, metadata and
errors are read task by task, in short steps that `ReadThrottle` spaces out. The cursor is the last seq
examined, so the broker keeps nothing between requests and a search can continue on another leader.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple, TypeVar

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.codec import unpack_attempt, unpack_ended, unpack_metadata
from tq.broker.engine.component import Component
from tq.broker.engine.queries.arguments import DeclaredParameters, read_payload, searchable_text, summarize
from tq.broker.engine.queries.batcher import STOPPING, as_error
from tq.broker.engine.queries.error_text import excerpt
from tq.broker.engine.queries.pagination import IndexPage, PageSearch
from tq.broker.engine.queries.throttle import ReadThrottle
from tq.broker.engine.queries.views import PageViews, ViewReader
from tq.broker.machine.machine import Machine
from tq.broker.machine.records import LiveTask
from tq.broker.machine.workflows.rows import pack, published_key
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE, Table
from tq.clock import Clock
from tq.errors import BadRequest, BrokerUnavailable
from tq.limits import TEXT_CHARS_MAX
from tq.messages import ListTasks, SearchMatch, SearchPage, SearchTasks
from tq.parameters import Parameters
from tq.payloads import pack_uuid, without_class
from tq.task import COMPLETED, TaskView

FIRST_INDEX_ROWS, INDEX_ROWS = 200, 1_000
"""Rows per read of the index. The first is short, because a throttled request examines few."""
STEP_NS_MAX = 4_000_000
"""A step examines no more tasks after this long."""
REQUEST_ROWS_MAX = 50_000
REQUEST_MS_MAX = 1_000
"""A request starts no more steps after this many tasks or this long, and replies with a cursor."""
SEARCHES_MAX = 8
"""Requests in progress. More would only wait longer for the same share of the broker."""
BUSY_RETRY_MS = 1_000
ATTEMPTS_SEARCHED_MAX = 10
"""A task's latest attempts whose errors are searched."""

Result = TypeVar("Result")

_Call = tuple[bytes, tuple[Parameters, ...]]
"""A payload and its parameter names."""


class _Match(NamedTuple):
    seq: int
    task_id: bytes
    arguments: str
    where: SearchMatch


class _Facts(NamedTuple):
    """The fields of a task that a search compares.

    last_error: the last attempt that may have an error. reason: why it ended, unless it completed.
    """

    task_type: str
    created_ms: int
    last_error: int
    is_owner: bool
    reason: str = ""


class TaskSearcher(Component):
    def __init__(
        self, store: Store, throttle: ReadThrottle, machine: Machine, clock: Clock, warm: Container[bytes]
    ) -> None:
        self._new_scan = partial(_Scan, store, throttle, machine, clock, warm)
        self._running: set[asyncio.Task[SearchPage]] = set()

    def handlers(self) -> HandlerTable:
        return {SearchTasks: self._search}

    async def close(self) -> None:
        """Fail the searches in progress with BrokerUnavailable."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _search(self, peer: Peer, request: SearchTasks, on_reply: ReplyCallback) -> None:
        def ended(task: asyncio.Task[SearchPage]) -> None:
            self._running.remove(task)
            if task.cancelled():
                on_reply(BrokerUnavailable(STOPPING))
            else:
                error = task.exception()
                on_reply(as_error(error) if isinstance(error, Exception) else task.result())

        if 0 < request.until_ms <= request.since_ms:
            on_reply(BadRequest("the time range is empty: since must be earlier than until"))
        elif len(self._running) >= SEARCHES_MAX:
            text = f"{SEARCHES_MAX} searches are already running; try again"
            on_reply(BrokerUnavailable(text, retry_after_ms=BUSY_RETRY_MS))
        else:
            task = asyncio.create_task(self._new_scan(request).run())
            self._running.add(task)
            task.add_done_callback(ended)


class _Scan:
    """One request. The loop owns it between reads, and the disk thread during one."""

    def __init__(
        self,
        store: Store,
        throttle: ReadThrottle,
        machine: Machine,
        clock: Clock,
        warm: Container[bytes],
        request: SearchTasks,
    ) -> None:
        self._warm = warm
        self._store = store
        self._throttle = throttle
        self._machine = machine
        self._state = machine.state
        self._clock = clock
        self._request = request
        self._text = request.text.casefold()
        self._task_type = request.task_type.casefold()
        self._argument = request.argument.casefold()
        self._cursor = request.cursor
        self._rows: deque[tuple[int, bytes]] = deque()
        """Read from the index and not yet examined."""
        self._has_more_rows = True
        self._scanned = 0
        self._declared = DeclaredParameters(store, self._state)
        self._where: dict[bytes, SearchMatch] = {}

    async def run(self) -> SearchPage:
        request = self._request
        if request.until_ms and not self._cursor:
            self._cursor = await self._skip_newer_tasks()
        deadline_ms = self._clock.monotonic_ms() + REQUEST_MS_MAX
        found: list[TaskView] = []
        while True:
            async with self._throttle.turn():
                found += await self._step(request.limit - len(found))
            if not self._rows and not self._has_more_rows:
                return self._page(found, 0)
            is_spent = self._scanned >= REQUEST_ROWS_MAX or self._clock.monotonic_ms() >= deadline_ms
            if is_spent or len(found) >= request.limit:
                return self._page(found, self._cursor)

    def _page(self, found: list[TaskView], cursor: int) -> SearchPage:
        matches = tuple(self._where[view.task_id] for view in found) if self._text else ()
        return SearchPage(tuple(found), self._scanned, cursor, matches)

    async def _step(self, wanted: int) -> list[TaskView]:
        if not self._rows:
            limit = min(FIRST_INDEX_ROWS + self._scanned, INDEX_ROWS)
            page = await self._read_index(self._cursor, limit)
            self._rows.extend(page.rows)
            self._has_more_rows = bool(page.next_cursor)
        matches = await self._read(partial(self._examine, self._live_tasks(self._rows), wanted))
        self._where.update((match.task_id, match.where) for match in matches)
        return await self._views(matches) if matches else []

    async def _skip_newer_tasks(self) -> int:
        """Bisect for a cursor above which every task was created at or after `until_ms`."""
        low, high = self._state.imported_seq, self._state.sequence + 1
        while high - low > INDEX_ROWS:
            middle = (low + high) // 2
            async with self._throttle.turn():
                rows = (await self._read_index(middle, 1)).rows
                facts = None
                if rows and rows[0][0] > low:
                    facts = await self._read(partial(self._facts, self._live_tasks(rows), rows[0][1]))
            if facts is not None and facts.created_ms >= self._request.until_ms:
                high = rows[0][0]
            else:
                low = middle
        return high

    def _live_tasks(self, rows: deque[tuple[int, bytes]] | list[tuple[int, bytes]]) -> dict[bytes, LiveTask]:
        """Take these before a read: a task that finishes during it is in neither memory nor the store."""
        tasks = self._state.live_tasks
        return {task_id: tasks[task_id] for _, task_id in rows if task_id in tasks}

    async def _views(self, matches: list[_Match]) -> list[TaskView]:
        """Leave out tasks that were deleted, or have left the wanted state, since the index was read."""
        tasks, pages = self._state.live_tasks, PageViews(self._machine, self._warm)
        live = {one.task_id: pages.of(tasks[one.task_id]) for one in matches if one.task_id in tasks}
        stored = ViewReader(
            self._store, self._state.queue_types_by_number, count=lambda size: None, lists_attempts=False
        )

        def read() -> list[TaskView]:
            views = []
            for seq, task_id, arguments, _ in matches:
                if task_id in live:
                    view: TaskView | None = stored.complete(live[task_id], seq, whole=False)
                else:
                    view = stored.ended(task_id, whole=False, with_result=False)
                if view is not None and self._request.state in (0, view.state):
                    error = view.error[:TEXT_CHARS_MAX]
                    views.append(view._replace(arguments=arguments, attempts=(), error=error))
            return views

        return await self._read(read)

    async def _read_index(self, cursor: int, limit: int) -> IndexPage:
        request = ListTasks(self._request.state, queue=self._request.queue, limit=limit, cursor=cursor)
        search = PageSearch(self._store, self._throttle, self._state, request, type_part=self._task_type)
        return await _result_of(search.run)

    async def _read(self, job: Callable[[], Result]) -> Result:
        return await _result_of(partial(self._throttle.call, job))

    # ------------------------------------------------------------ on the disk thread

    def _examine(self, live: dict[bytes, LiveTask], wanted: int) -> list[_Match]:
        """Examine rows, at least one, until `wanted` have matched or the step's time is up."""
        request, now_ns = self._request, self._clock.monotonic_ns
        end_ns = now_ns() + STEP_NS_MAX
        matches: list[_Match] = []
        while self._rows and len(matches) < wanted:
            seq, task_id = self._rows.popleft()
            self._cursor = seq
            self._scanned += 1
            facts = self._facts(live, task_id)
            if facts is not None:
                if facts.created_ms < request.since_ms:
                    if seq > self._state.imported_seq:
                        self._rows.clear()
                        self._has_more_rows = False
                elif not 0 < request.until_ms <= facts.created_ms:
                    read_call = partial(self._read_call, seq, task_id, facts)
                    if where := self._match(seq, facts, read_call):
                        matches.append(_Match(seq, task_id, summarize(*read_call()), where))
            if now_ns() >= end_ns:
                break
        return matches

    def _facts(self, live: dict[bytes, LiveTask], task_id: bytes) -> _Facts | None:
        """Return None if the task was deleted."""
        task = live.get(task_id) or self._state.live_tasks.get(task_id)
        if task is not None:
            extras = task.extras
            is_owner = extras is not None and extras.is_owner
            return _Facts(task.policy.queue_type.task_type, task.created_ms, task.attempts, is_owner)
        value = self._store.get(Table.ENDED, task_id)
        if value is None:
            return None
        record = unpack_ended(value)
        queue_type = self._state.queue_types_by_number.get(record.queue_type)
        if queue_type is None:
            return None
        if record.state == COMPLETED:
            return _Facts(queue_type.task_type, record.created_ms, record.attempts - 1, record.is_owner)
        return _Facts(
            queue_type.task_type, record.created_ms, record.attempts, record.is_owner, record.reason
        )

    def _read_call(self, seq: int, task_id: bytes, facts: _Facts) -> _Call:
        parameters = self._declared.of_stored(task_id, facts.task_type, facts.created_ms)
        return read_payload(self._store, seq), parameters

    def _match(self, seq: int, facts: _Facts, read_call: Callable[[], _Call]) -> SearchMatch | None:
        """Return where the text is, if the task passes every filter. Read only what they need."""
        if self._request.published and not (facts.is_owner and self._has_published(seq)):
            return None
        wanted = self._request.metadata
        if wanted and not any(
            wanted in (key, f"{key}={value}") for key, value in self._metadata(seq).items()
        ):
            return None
        arguments = searchable_text(*read_call()) if self._argument else None
        if arguments is not None and self._argument not in arguments.casefold():
            return None
        for field, text, attempt in self._texts(
            seq, facts, lambda: arguments or searchable_text(*read_call())
        ):
            if self._text in text.casefold():
                return SearchMatch(field, excerpt(text, self._text), attempt)
        return None

    def _texts(self, seq: int, facts: _Facts, arguments: Callable[[], str]) -> Iterator[tuple[str, str, int]]:
        """Yield (field, text, attempt number). A task that succeeded at once has no error to read."""
        yield "type", facts.task_type, 0
        for key, value in self._metadata(seq).items():
            yield "metadata", f"{key}={value}", 0
        yield "arguments", arguments(), 0
        for number in range(facts.last_error, 0, -1)[:ATTEMPTS_SEARCHED_MAX]:
            if (row := self._store.get(Table.ATTEMPT, keys.attempt_key(seq, number))) is not None:
                yield "error", unpack_attempt(row).error, number
        yield "error", facts.reason, 0

    def _has_published(self, seq: int) -> bool:
        name, equals, text = self._request.published.partition("=")
        value = self._store.get(KV_TABLE, published_key(seq, name))
        return value is not None and (not equals or without_class(value) in _values_spelled(text))

    def _metadata(self, seq: int) -> dict[str, str]:
        return unpack_metadata(self._store.get(Table.EXTRA, keys.seq_key(seq)))


def _values_spelled(text: str) -> set[bytes]:
    """Return the msgpack of the string, and of any UUID, integer or boolean, that a text spells."""
    values = {pack(text), pack_uuid(text)}
    if text.lower() in ("true", "false"):
        values.add(pack(text.lower() == "true"))
    with suppress(ValueError, OverflowError):
        if str(int(text)) == text:
            values.add(pack(int(text)))
    return values


async def _result_of(start: Callable[[Callable[[Result | Exception], None]], None]) -> Result:
    """Await a read that reports to a callback."""
    future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()

    def done(result: Result | Exception) -> None:
        if future.cancelled():
            return
        if isinstance(result, Exception):
            future.set_exception(result)
        else:
            future.set_result(result)

    start(done)
    return await future
