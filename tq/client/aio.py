"""The async client: one documented method per verb. `sync.py` is this file made blocking by `scripts/unasync.py`."""

from __future__ import annotations

import os
import random
import ssl
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Self, TypeVar, cast

from tq import ids, messages
from tq.client.chunking import chunk_submits, submit_error, submitted_ids, to_specs
from tq.client.durations import Duration, Timestamp, duration_ms, duration_s
from tq.client.info import TaskInfo, TaskList, state_of
from tq.client.routing import parse_addresses
from tq.client.task import PriorityLike, RetryLike, Task, priority_number, task_spec
from tq.client.tls import client_context
from tq.client.transport.aio_connection import CONNECT_SECONDS
from tq.client.transport.aio_pool import ConnectionPool, PoolOptions
from tq.client.transport.aio_waits import clock, current_scope, is_scope_closed
from tq.clock import SystemClock
from tq.errors import BadRequest, OutcomeUnknown, TqError
from tq.task import (
    CANCELLED,
    DEFAULT_MAX_RETRIES,
    DEFAULT_QUEUE,
    STATUS_OF_STATE,
    Priority,
    TaskSpec,
    TaskView,
)
from tq.telemetry.tracing import is_tracing, submit_span

CALL_SECONDS = 30.0
"""How long a call goes on trying by default: longer than an election or a restart."""
BACKUP_SECONDS = 3600.0
"""A backup copies the whole store."""
WAIT_SECONDS_MAX = 366 * 24 * 3600.0
"""What a wait without a timeout means: longer than any delay a task may have."""
PURGE_ROUNDS_MAX = 1_000_000
"""Requests one purge may take; each forgets up to a thousand tasks."""

_NO_METADATA: Mapping[str, str] = {}
_Answer = TypeVar("_Answer", bound=messages.Reply)


class AsyncClient:
    """Talks to a broker, or to whichever node of a cluster can answer.

    Nothing connects before the first call. Connections come back by themselves; a call goes on trying, where that
    is safe, until its time is up, and then says honestly what became of it:

        rejected     (BadRequest, TaskNotFound, InvalidStatus, ...)   it did not happen and will not
        unavailable  (BrokerUnavailable, QueueFull, RateLimited)      it did not happen; the same call may succeed later
        unknown      (OutcomeUnknown)                                 it may have happened

    May be used from any number of coroutines at once.
    """

    def __init__(
        self,
        addresses: str | Sequence[str] = "127.0.0.1:6379",
        *,
        api_key: str | None = None,
        timeout: Duration = CALL_SECONDS,
        pool_size: int = 1,
        tls: ssl.SSLContext | bool = False,
        name: str = "",
        connect_timeout: Duration = CONNECT_SECONDS,
        keepalive: Duration | None = None,
    ) -> None:
        """Prepare; connects to nothing.

        addresses: `host:port`, several with commas; `tq://` before them is allowed; port 6379 when left out.
        timeout: the whole time a call may take, all its tries together.
        pool_size: connections; tasks submitted over more than one are not kept in order among each other.
        tls: True trusts the system's authorities; a context says more.
        name: what this client calls itself in the broker's logs. connect_timeout: one attempt: TCP, TLS and hello.
        keepalive: a broker silent for so long is taken for dead; None = 10 s, with several addresses 3 s.
        Raises BadRequest naming what is wrong.
        """
        self._timeout_s = duration_s(timeout, "timeout")
        self._options = PoolOptions(
            addresses=parse_addresses(addresses),
            api_key=api_key or "",
            name=name,
            tls=client_context() if tls is True else tls or None,
            pool_size=pool_size,
            connect_timeout_s=duration_s(connect_timeout, "connect_timeout"),
            keepalive_s=None if keepalive is None else duration_s(keepalive, "keepalive"),
        )
        self._clock = SystemClock()
        self._rng = random.Random()
        self._channels: dict[object, ConnectionPool] = {}
        self._is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections. A change under way ends with OutcomeUnknown. Calling it again does nothing."""
        self._is_closed = True
        channel = self._channels.pop(current_scope(), None)
        if channel is not None:
            await channel.close()

    # ------------------------------------------------------------ submitting

    async def submit_task(
        self,
        task_type: str,
        payload: bytes = b"",
        priority: PriorityLike = Priority.NORMAL,
        *,
        task_id: str | None = None,
        queue: str = DEFAULT_QUEUE,
        schedule_at: Timestamp | None = None,
        delay: Duration | None = None,
        timeout: Duration | None = None,
        max_retries: int = DEFAULT_MAX_RETRIES,
        retry: RetryLike | None = None,
        dependencies: Sequence[str] = (),
        expires_at: Timestamp | None = None,
        unique_key: str = "",
        unique_ttl: Duration | None = None,
        metadata: Mapping[str, str] = _NO_METADATA,
        call_timeout: Duration | None = None,
    ) -> str:
        """Put one task on its queue; returns its id once the broker has it on disk (a majority of a cluster).

        payload: bytes, at most 10 MB. priority: 0-255, higher first, or "high", "normal", "low".
        task_id: a UUID; made here when absent. An id that exists gives the task that exists.
        schedule_at, delay: not handed out before; a delay counts from its arrival at the broker.
        timeout: how long one attempt may run, default 300 s. call_timeout: how long this call may take.
        max_retries: executions by error or timeout are one more. retry: a policy, or the delays one by one.
        dependencies: ids of tasks that must complete first. expires_at: not started by then, it ends as expired.
        unique_key: while a task with this key lives, or for unique_ttl since its submit, this gives that task's id.
        Raises BadRequest, PayloadTooLarge, PermissionDenied (rejected), QueueFull, RateLimited, BrokerUnavailable
            (unavailable; tried again for you until the time is up), OutcomeUnknown (names the id: submit it again).
        """
        spec = task_spec(
            task_type,
            payload,
            priority,
            task_id=ids.new_id() if task_id is None else ids.from_text(task_id),
            queue=queue,
            schedule_at=schedule_at,
            delay=delay,
            timeout=timeout,
            max_retries=max_retries,
            retry=retry,
            dependencies=dependencies,
            expires_at=expires_at,
            unique_key=unique_key,
            unique_ttl=unique_ttl,
            metadata=metadata,
        )
        submit = messages.Submit((spec,))
        try:
            submitted = await self._submit(submit, call_timeout)
        except TqError as error:
            raise submit_error(error, submit, 0, 1) from error
        return ids.to_text(submitted.existing[0].task_id if submitted.existing else spec.task_id)

    async def submit_tasks(
        self, tasks: Iterable[Task | TaskSpec], *, call_timeout: Duration | None = None
    ) -> list[str]:
        """Put many tasks on their queues, in order; returns their ids, in order.

        Up to 10,000 tasks or 8 MB travel in one request and are accepted all or none. A longer list goes as
        several requests, one after the other: the first that fails ends it, and its error says which were accepted,
        which were not and which were not sent. Give the tasks ids of their own to be able to submit the rest again.
        call_timeout: for each request. Raises as `submit_task`.
        """
        specs = to_specs(tasks, self._clock.now_ms(), os.urandom)
        task_ids: list[str] = []
        for submit in chunk_submits(specs):
            try:
                submitted = await self._submit(submit, call_timeout)
            except TqError as error:
                raise submit_error(error, submit, len(task_ids), len(specs)) from error
            task_ids += submitted_ids(submit, submitted)
        return task_ids

    # ------------------------------------------------------------ looking and waiting

    async def get_task(
        self, task_id: str, *, with_payload: bool = False, call_timeout: Duration | None = None
    ) -> TaskInfo:
        """One task as it is now, result and attempts included. Raises TaskNotFound."""
        request = messages.GetTask(ids.from_text(task_id), with_payload=with_payload)
        return TaskInfo(await self._call(request, TaskView, call_timeout))

    async def wait_for_result(self, task_id: str, timeout: Duration | None = None) -> bytes:
        """The result as soon as the task has completed; the broker tells, nothing is polled.

        timeout: None = as long as it takes. Lost connections are made again while waiting.
        Raises TaskFailed (dead letter, cancelled or expired; the text has cause and error), TimeoutError,
            TaskNotFound.
        """
        (task,) = await self.wait_for_tasks([task_id], timeout)
        return task.result_or_raise()

    async def wait_for_results(self, task_ids: Sequence[str], timeout: Duration | None = None) -> list[bytes]:
        """The results, in the order of the ids, as soon as all have ended.

        Raises TaskFailed for the first in that order that ended otherwise, TimeoutError, TaskNotFound.
        """
        return [task.result_or_raise() for task in await self.wait_for_tasks(task_ids, timeout)]

    async def wait_for_tasks(
        self, task_ids: Sequence[str], timeout: Duration | None = None
    ) -> list[TaskInfo]:
        """The tasks, in the order of the ids, as soon as all have ended, however they ended.

        Raises TimeoutError, TaskNotFound.
        """
        wanted = [ids.from_text(task_id) for task_id in task_ids]
        within_s = WAIT_SECONDS_MAX if timeout is None else duration_s(timeout, "timeout")
        found: dict[bytes, TaskView] = {}
        await self._channel().watch(wanted, found, min(within_s, WAIT_SECONDS_MAX))
        return [TaskInfo(found[task_id]) for task_id in wanted]

    async def list_tasks(
        self,
        *,
        status: str = "",
        task_type: str = "",
        queue: str = "",
        limit: int = 100,
        offset: int = 0,
        cursor: int = 0,
        call_timeout: Duration | None = None,
    ) -> TaskList:
        """A page of tasks, newest first, without results.

        status: an outside word such as `pending` or `dead_letter`; empty = all. limit: 1-1000.
        cursor: the previous page's `next_cursor`; stays right while tasks come and go, an offset does not.
        """
        state = state_of(status) if status else 0
        page = await self._call(
            messages.ListTasks(state, task_type, queue, limit, offset, cursor),
            messages.TaskPage,
            call_timeout,
        )
        return TaskList(tuple(TaskInfo(view) for view in page.tasks), page.total, page.next_cursor)

    # ------------------------------------------------------------ changing

    async def cancel_task(
        self, task_id: str, *, force: bool = False, call_timeout: Duration | None = None
    ) -> str:
        """End a task that waits, with force one that runs too; returns its status now.

        A running task's worker is told to stop. Raises TaskNotFound, InvalidStatus (it runs, or has ended).
        """
        wanted, within_s, now_s = ids.from_text(task_id), self._within_s(call_timeout), clock()
        deadline = now_s() + within_s
        try:
            ref = await self._call(messages.Cancel(wanted, force), messages.TaskRef, within_s)
        except OutcomeUnknown:
            # An earlier try of this call may have done it: then the task is as asked for.
            if not await self._is_cancelled(wanted, deadline - now_s()):
                raise
            return STATUS_OF_STATE[CANCELLED]
        return STATUS_OF_STATE[ref.state]

    async def retry_task(
        self, task_id: str, *, max_retries: int | None = None, call_timeout: Duration | None = None
    ) -> str:
        """Put a dead-lettered or cancelled task back to pending, its counters reset; returns its status now.

        max_retries: None keeps the task's own. Not sent again when its outcome is unknown: look with `get_task`.
        Raises TaskNotFound, InvalidStatus, OutcomeUnknown.
        """
        request = messages.Retry(ids.from_text(task_id), -1 if max_retries is None else max_retries)
        return STATUS_OF_STATE[(await self._call(request, messages.TaskRef, call_timeout)).state]

    async def set_priority(
        self, task_id: str, priority: PriorityLike, *, call_timeout: Duration | None = None
    ) -> str:
        """Change a waiting task's priority and return its status.

        priority: 0-255, higher first, or "high", "normal" or "low".
        Raises TaskNotFound, InvalidStatus (running or finished), Unsupported or OutcomeUnknown.
        """
        request = messages.UpdateTask(ids.from_text(task_id), priority_number(priority))
        return STATUS_OF_STATE[(await self._call(request, messages.TaskRef, call_timeout)).state]

    async def run_now(self, task_id: str, *, call_timeout: Duration | None = None) -> str:
        """Skip a task's remaining delay or retry backoff and return its status. A no-op if it is pending.

        Raises TaskNotFound, InvalidStatus (blocked, running or finished), Unsupported or OutcomeUnknown.
        """
        request = messages.UpdateTask(ids.from_text(task_id), run_now=True)
        return STATUS_OF_STATE[(await self._call(request, messages.TaskRef, call_timeout)).state]

    async def purge(
        self,
        status: str,
        *,
        older_than: Duration = 0,
        queue: str = "",
        task_type: str = "",
        call_timeout: Duration | None = None,
    ) -> int:
        """Forget the tasks of this status (waiting ones are cancelled first); returns how many.

        older_than: only those not updated for so long. Goes in steps of a thousand, call_timeout for each.
        Raises OutcomeUnknown when a step was not answered; call again for the rest.
        """
        request = messages.Purge(state_of(status), duration_ms(older_than, "older_than"), queue, task_type)
        purged = 0
        for _ in range(PURGE_ROUNDS_MAX):
            step = await self._call(request, messages.Purged, call_timeout)
            purged += step.purged
            if not step.more:
                break
        return purged

    async def pause_queue(
        self, queue: str, reason: str = "", *, call_timeout: Duration | None = None
    ) -> None:
        """Hand out nothing from this queue until it is resumed; running tasks go on."""
        await self._call(messages.PauseQueue(queue, reason), messages.Done, call_timeout)

    async def resume_queue(self, queue: str, *, call_timeout: Duration | None = None) -> None:
        """Hand out from this queue again."""
        await self._call(messages.ResumeQueue(queue), messages.Done, call_timeout)

    # ------------------------------------------------------------ the broker itself

    async def stats(self, *, call_timeout: Duration | None = None) -> messages.Stats:
        """Counts and ages, per queue too."""
        return await self._call(messages.GetStats(), messages.Stats, call_timeout)

    async def workers(self, *, call_timeout: Duration | None = None) -> tuple[messages.WorkerView, ...]:
        """The workers the broker knows, those within their grace included."""
        return (await self._call(messages.ListWorkers(), messages.Workers, call_timeout)).workers

    async def drain_worker(self, worker: str, *, call_timeout: Duration | None = None) -> tuple[str, ...]:
        """Hand a worker nothing more; it finishes what it runs and goes. Returns the ids of its sessions.

        worker: its id, or one of its sessions'. One that is away is told when it comes back. Raises WorkerNotFound.
        """
        drained = await self._call(messages.DrainWorker(worker), messages.Drained, call_timeout)
        return tuple(ids.to_text(session_id) for session_id in drained.session_ids)

    async def cluster(self, *, call_timeout: Duration | None = None) -> messages.Cluster:
        """The members and who leads."""
        return await self._call(messages.GetCluster(), messages.Cluster, call_timeout)

    async def health(self, *, call_timeout: Duration | None = None) -> messages.Health:
        """Is the broker well; `problems` says in words what is not."""
        return await self._call(messages.GetHealth(), messages.Health, call_timeout)

    async def ping(self, *, call_timeout: Duration | None = None) -> None:
        """Return as soon as a broker has answered. Raises BrokerUnavailable when none does in time."""
        await self._call(messages.Ping(), messages.Done, call_timeout)

    async def backup(
        self, directory: str, *, call_timeout: Duration | None = BACKUP_SECONDS
    ) -> messages.BackedUp:
        """Write a consistent copy into a new directory on the broker's own disk."""
        return await self._call(messages.Backup(directory), messages.BackedUp, call_timeout)

    async def call(
        self, request: messages.Request, *, call_timeout: Duration | None = None
    ) -> messages.Reply:
        """Any verb, as it is, with the same retries; for what has no method of its own."""
        return await self._channel().call(request, self._within_s(call_timeout))

    # ------------------------------------------------------------ inside

    def _submit(
        self, submit: messages.Submit, call_timeout: Duration | None
    ) -> Awaitable[messages.Submitted]:
        if is_tracing():
            return self._submit_traced(submit, call_timeout)
        return self._call(submit, messages.Submitted, call_timeout)

    async def _submit_traced(
        self, submit: messages.Submit, call_timeout: Duration | None
    ) -> messages.Submitted:
        with submit_span(submit.tasks) as traced:
            return await self._call(messages.Submit(traced), messages.Submitted, call_timeout)

    def _call(
        self, request: messages.Request, reply_type: type[_Answer], call_timeout: Duration | None
    ) -> Awaitable[_Answer]:
        """reply_type: what this request is answered with; the codec sees to it that nothing else is."""
        channel = self._channels.get(current_scope()) or self._channel()
        return cast(Awaitable[_Answer], channel.call(request, self._within_s(call_timeout)))

    def _within_s(self, call_timeout: Duration | None) -> float:
        return self._timeout_s if call_timeout is None else duration_s(call_timeout, "call_timeout")

    async def _is_cancelled(self, task_id: bytes, within_s: float) -> bool:
        """False also when nobody tells in time."""
        if within_s <= 0:
            return False
        try:
            return (await self._call(messages.GetTask(task_id), TaskView, within_s)).state == CANCELLED
        except TqError:
            return False

    def _channel(self) -> ConnectionPool:
        """The connections of where this runs: an event loop, or a process, has its own."""
        here = current_scope()
        channel = self._channels.get(here)
        if channel is not None:
            return channel
        if self._is_closed:
            raise BadRequest("this client is closed; make a new one")
        # setdefault decides, in one step, between threads that come here at once.
        channel = self._channels.setdefault(here, ConnectionPool(self._options, self._rng))
        for elsewhere in [each for each in self._channels if is_scope_closed(each)]:  # type: ignore[arg-type]
            gone = self._channels.pop(elsewhere, None)
            if gone is not None:
                gone.abandon()
        return channel
