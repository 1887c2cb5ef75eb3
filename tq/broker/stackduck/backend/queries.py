"""Task reads, lists and waits. They use PostgreSQL, and fall back to Redis while it is down."""

import asyncio
from collections.abc import Coroutine

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.engine.queries.arguments import PageArguments
from tq.broker.stackduck.backend.context import BackendContext
from tq.broker.stackduck.backend.task_control import TaskControl
from tq.broker.stackduck.model.names import job_type_of
from tq.broker.stackduck.model.stored import RUNNING, StoredJob
from tq.broker.stackduck.model.tasks import QUEUES, view_of
from tq.broker.stackduck.stores.availability import StoreUnavailable, write_error
from tq.broker.stackduck.stores.cursor import RowCursor
from tq.errors import TqError, Unsupported
from tq.messages import GetTask, ListTasks, Reply, TaskFilter, TaskPage, Watch, Watching
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    DEAD_LETTER,
    EXPIRED,
    IN_PROGRESS,
    PENDING,
    RETRYING,
    SCHEDULED,
    TaskView,
)

_DUE = "COALESCE(scheduled_at, created_at) <= NOW()"
_WAITS = "lower(status) = 'queued'"
WHERE_STATE = {
    0: "TRUE",
    SCHEDULED: f"{_WAITS} AND NOT {_DUE} AND COALESCE(retry_count, 0) = 0",
    BLOCKED: "FALSE",
    PENDING: f"{_WAITS} AND {_DUE}",
    IN_PROGRESS: "lower(status) = 'running'",
    RETRYING: f"{_WAITS} AND NOT {_DUE} AND retry_count > 0",
    COMPLETED: "lower(status) = 'completed'",
    # Spelled out, so that polling for dead letters can use StackDuck's index on `status`.
    DEAD_LETTER: "status IN ('failed', 'Failed', 'FAILED')",
    CANCELLED: "lower(status) = 'cancelled'",
    EXPIRED: "FALSE",
}
"""The SQL condition for each state."""
_FILTERS = {
    "state",
    "task_type",
    "queue",
    "since_ms",
    "until_ms",
    "top_level",
    "root_causes",
    "older_than_ms",
    "as_of",
}
"""The SQL of each filter. The `seq` of an `AsOf` is its time in microseconds here."""
_UNSUPPORTED = {
    "awaited_signal": "awaited_signal: the StackDuck backend has no signals",
    "parked": "the StackDuck backend saves no steps, so it parks no task",
    "fingerprint": "fingerprint: dead letters are not grouped on StackDuck's stores",
}


class Queries:
    def __init__(self, context: BackendContext, control: TaskControl) -> None:
        self._context = context
        self._control = control
        self._open_waits: dict[Peer, set[asyncio.Event]] = {}

    def on_reply(
        self, work: Coroutine[None, None, Reply], on_reply: ReplyCallback, *, changes: bool = False
    ) -> None:
        """Reply with the coroutine's result or TqError. With `changes`, an interruption is OutcomeUnknown."""

        async def run() -> None:
            try:
                reply = await work
            except TqError as error:
                on_reply(write_error(error) if changes else error)
            else:
                on_reply(reply)

        self._context.spawn(run())

    # ------------------------------------------------------------ one task

    def get(self, peer: Peer, request: GetTask, on_reply: ReplyCallback) -> None:
        if not request.wait_ms:
            self.on_reply(self._view(request.task_id, request), on_reply)
            return
        ended = asyncio.Event()
        self._open_waits.setdefault(peer, set()).add(ended)
        self.on_reply(self._wait(peer, request, ended), on_reply)

    async def _wait(self, peer: Peer, request: GetTask, ended: asyncio.Event) -> TaskView:
        # Subscribe before reading, so that a finish in between is not missed.
        unsubscribe = self._context.waiters.add_callback(request.task_id, ended.set)
        try:
            view = await self._view(request.task_id, request)
            if view.has_ended:
                return view
            async with asyncio.timeout(request.wait_ms / 1000):
                await ended.wait()
        except TimeoutError:
            pass
        finally:
            self._open_waits[peer].remove(ended)
            if not self._open_waits[peer]:
                del self._open_waits[peer]
            unsubscribe()
        return await self._view(request.task_id, request)

    async def _view(self, job_id: bytes, request: GetTask) -> TaskView:
        """Return a job as a task. Raises TaskNotFound or StoreUnavailable."""
        job = await self._control.known(job_id)
        view = self.view(job)
        if not request.with_payload:
            view = view._replace(payload=None)
        if view.state == COMPLETED and (request.with_result or self._context.rows.store.is_up):
            result = await self._result_of(job_id)
            size = -1 if result is None else len(result)
            view = view._replace(result=result if request.with_result else None, result_bytes=size)
        return view

    async def _result_of(self, job_id: bytes) -> bytes | None:
        """Return the result, if any. Raises StoreUnavailable if neither store can tell."""
        try:
            return await self._context.rows.result_of(job_id)
        except StoreUnavailable:
            redis = self._context.redis
            pending_writes = [] if redis is None else await redis.pending_writes.of(job_id)
            if not pending_writes:
                raise
            return pending_writes[0].result or None

    def view(self, job: StoredJob) -> TaskView:
        """Build a view, including the worker if this broker holds the lease."""
        held = self._context.sessions.held.get(job.job_id)
        now_us = self._context.now_us
        if held is None or job.has_ended:
            view = view_of(job, now_us)
            if view.state == PENDING and job.job_type in self._context.limits.known.by_job_type:
                return view._replace(state_reason="waiting for the rate limit of its type, or for a worker")
            return view
        shown = job._replace(status=RUNNING, started_us=held.started_ms * 1000)
        return view_of(shown, now_us, worker_id=held.session.registration.worker_id, token=held.token)

    def end_waits(self) -> None:
        """End all long polls with the task's current state."""
        for peer in self._open_waits:
            self.end_waits_of(peer)

    def end_waits_of(self, peer: Peer) -> None:
        for ended in self._open_waits.get(peer, ()):
            ended.set()

    # ------------------------------------------------------------ watching

    def watch(self, peer: Peer, request: Watch, on_reply: ReplyCallback) -> None:
        # Subscribe before reading: a duplicate notification is better than a missed one.
        for task_id in request.task_ids:
            self._context.waiters.watch(peer, task_id)
        self.on_reply(self._watch(peer, request), on_reply)

    async def _watch(self, peer: Peer, request: Watch) -> Watching:
        known = await self._context.rows.have_ended(request.task_ids)
        ended = []
        for job in (await self._context.rows.find(_true(known))).values():
            result = await self._context.rows.result_of(job.job_id)
            self._context.notify_finished(job, result, but=peer)
            ended.append(self.view(job)._replace(payload=None, result=result))
        unknown = tuple(each for each in request.task_ids if each not in known)
        for job_id in unknown:
            self._context.waiters.take(job_id)
        return Watching(tuple(ended), unknown)

    async def poll_finished(self, ids: list[bytes]) -> None:
        """Notify the waiters of those jobs that have finished, on any broker."""
        for job in (await self._context.rows.find(_true(await self._context.rows.have_ended(ids)))).values():
            result = await self._context.rows.result_of(job.job_id)
            self._context.publish((job,))
            self._context.notify_finished(job, result)

    # ------------------------------------------------------------ pages

    def page(self, peer: Peer, request: ListTasks, on_reply: ReplyCallback) -> None:
        self.on_reply(self._page(request), on_reply)

    async def _page(self, request: ListTasks) -> TaskPage:
        values: list[object] = []
        where = where_of(request.where or TaskFilter(), (0,), values, self._context.clock.now_ms())
        if request.worker_id:
            held = self._context.sessions.held.values()
            values.append(
                [each.job.job_id for each in held if each.session.registration.worker_id == request.worker_id]
            )
            where += f" AND id = ANY(${len(values)}::uuid[])"
        total = (await self._context.rows.fetch(f"SELECT count(*) AS n FROM jobs WHERE {where}", *values))[0][
            "n"
        ]
        paging = RowCursor(self._context.rows, oldest_first=request.oldest_first)
        where += f" AND {await paging.ahead_of(request.cursor, values)}"
        tail = f"{paging.order} LIMIT {request.limit + 1} OFFSET {request.offset}"
        arguments = PageArguments() if request.with_arguments else None
        views: list[TaskView] = []
        cursor = created_us = 0
        # One job at a time, so that a page's payloads are not all in memory.
        async for job in self._context.rows.each(f"WHERE {where} {tail}", *values):
            if len(views) == request.limit:
                cursor = await paging.cursor_after(created_us, views[-1].task_id)
                continue
            view, created_us = self.view(job), job.created_us or 0
            summary = arguments.of(view.payload or b"") if arguments else ""
            views.append(view._replace(payload=None, arguments=summary))
        return TaskPage(tuple(views), total, request.limit, request.offset, cursor)


def _true(ids: dict[bytes, bool]) -> list[bytes]:
    return [job_id for job_id, is_so in ids.items() if is_so]


def where_of(wanted: TaskFilter, states: tuple[int, ...], values: list[object], now_ms: int) -> str:
    """Return an SQL condition, appending its parameters to `values`. Raises Unsupported for other filters.

    states: those to match if the filter names none. Every job is top-level and a root cause.
    """
    for name in wanted.given.keys() - _FILTERS:
        raise Unsupported(_UNSUPPORTED.get(name, f"{name}: the StackDuck backend cannot filter by it"))
    if wanted.queue not in ("", *QUEUES) or "\0" in job_type_of(wanted.task_type):
        return "FALSE"  # no row can have such a type
    states = (wanted.state,) if wanted.state else states
    conditions = [" OR ".join(f"({WHERE_STATE[state]})" for state in states)]

    def add(condition: str, value: object) -> None:
        values.append(value)
        conditions.append(condition.format(f"${len(values)}"))

    if wanted.task_type:
        add("job_type = {}", job_type_of(wanted.task_type))
    if wanted.since_ms:
        add("created_at >= {}::timestamptz", wanted.since_ms * 1000)
    if wanted.until_ms:
        add("created_at < {}::timestamptz", wanted.until_ms * 1000)
    if wanted.as_of:
        now_ms = wanted.as_of.time_ms
        add("created_at <= {}::timestamptz", wanted.as_of.seq)
        add("updated_at <= {}::timestamptz", wanted.as_of.seq)
    if wanted.older_than_ms:
        add("updated_at <= {}::timestamptz", (now_ms - wanted.older_than_ms) * 1000)
    return " AND ".join(f"({condition})" for condition in conditions)
