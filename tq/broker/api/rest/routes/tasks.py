"""Calls that make tasks and change them: submit, one or many, cancel, retry.

Calls that look at tasks: one, with a wait for its end, and lists of them.

Calls that change many tasks, a step at a time: cancel, retry, delete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, TypeAlias, TypedDict

from fastapi import APIRouter, Query
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from tq import ids, json_views
from tq.broker.api.errors import renamed
from tq.broker.api.rest.bodies import SUBMIT_BODY_BYTES_MAX, BodyReader, check_media_type
from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response, text_response
from tq.broker.api.rest.models.convert import read_task, read_tasks
from tq.broker.api.rest.models.parameters import (
    CancelQuery,
    NoQuery,
    TaskIdPath,
    TaskListQuery,
    TaskQuery,
    parse_query,
    parse_task_id,
)
from tq.broker.api.rest.models.requests import (
    CancelManyBody,
    DeleteManyBody,
    ManyBody,
    NewTask,
    NewTasks,
    RetryBody,
    RetryManyBody,
)
from tq.broker.api.rest.models.responses import (
    ChangedTasks,
    SubmittedTask,
    SubmittedTasks,
    TaskList,
    TaskShown,
    TaskStatus,
)
from tq.broker.api.rest.openapi import RESERVED_PATH_ERRORS, response_spec, route_spec
from tq.broker.api.rest.page_texts import page_text
from tq.broker.parser_process import Offload, takes_long
from tq.errors import BadRequest, BrokerUnavailable, InvalidStatus, TaskNotFound, TqError
from tq.messages import (
    LOCAL,
    Cancel,
    CancelMany,
    Changed,
    ForgetMany,
    GetTask,
    ListTasks,
    Push,
    Retry,
    RetryMany,
    Submit,
    Submitted,
    TaskEnded,
    TaskPage,
    TaskRef,
    Watch,
    Watching,
)
from tq.task import STATE_OF_STATUS, STATUS_OF_STATE, TaskSpec, TaskView
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE
from tq.telemetry.tracing import with_trace_headers

ReadBody: TypeAlias = Callable[[bytes, Callable[[], bytes], bool], tuple[TaskSpec, ...]]


class SubmitHandlers:
    """The two calls that carry the traffic. Handlers of plain requests: see `front` for why."""

    def __init__(
        self, gate: RestDispatcher, bodies: BodyReader, offload: Offload, new_id: Callable[[], bytes]
    ) -> None:
        self._gate = gate
        self._bodies = bodies
        self._offload = offload
        self._new_id = new_id

    async def one(self, request: Request) -> Response:
        """Put one task on its queue. 200 instead of 201: a task with this id, or unique key, was there already."""
        await self._gate.authorize(request, Submit)
        async with self._bodies.read(request, SUBMIT_BODY_BYTES_MAX) as body:
            check_media_type(request)
            try:
                tasks = await self._read(request, read_task, body)
                done = await self._gate.call(request, Submit(_traced(tasks, request)), Submitted)
            except TqError as error:
                raise renamed(error, lambda path: path.removeprefix("tasks[0].")) from None
        task_id, created_ms = tasks[0].task_id, done.created_ms
        if done.existing:
            task_id, created_ms = done.existing[0].task_id, done.existing[0].created_ms
        document = json_views.of_submitted(task_id, done.states[0], created_ms)
        headers = {"Location": f"/api/v1/tasks/{ids.to_text(task_id)}"}
        return json_response(document, 200 if done.existing else 201, headers)

    async def many(self, request: Request) -> Response:
        """Put up to 1,000 tasks on their queues, all or none. 200 instead of 201: all of them were there already."""
        await self._gate.authorize(request, Submit)
        async with self._bodies.read(request, SUBMIT_BODY_BYTES_MAX) as body:
            check_media_type(request)
            tasks = await self._read(request, read_tasks, body)
            done = await self._gate.call(request, Submit(_traced(tasks, request)), Submitted)
        document = {
            "task_ids": _ids_of(tasks, done),
            "existing": [existing.position for existing in done.existing],
        }
        return json_response(document, 200 if len(done.existing) == len(tasks) else 201)

    async def _read(self, request: Request, read: ReadBody, body: bytes) -> tuple[TaskSpec, ...]:
        if not takes_long(body):
            return read(body, self._new_id, False)
        await self._gate.check_quota(request)
        return await self._offload.run(partial(read, body, self._new_id, True))


def _traced(tasks: tuple[TaskSpec, ...], request: Request) -> tuple[TaskSpec, ...]:
    """The tasks with the trace context of the request in their metadata."""
    headers = request.headers
    return with_trace_headers(tasks, headers.get(TRACEPARENT), ",".join(headers.getlist(TRACESTATE)))


def add_task_routes(
    router: APIRouter, gate: RestDispatcher, bodies: BodyReader, submits: SubmitHandlers
) -> None:
    one = route_spec(Submit, answer=SubmittedTask, status=201, text="Submitted", body=NewTask)
    one["responses"][200] = response_spec("It existed", SubmittedTask)
    router.post("/tasks", **one)(submits.one)
    many = route_spec(Submit, answer=SubmittedTasks, status=201, text="All submitted", body=NewTasks)
    many["responses"][200] = response_spec("All of them existed", SubmittedTasks)
    router.post("/tasks/batch", **many)(submits.many)

    @router.delete(
        "/tasks/{task_id}",
        **route_spec(Cancel, TaskNotFound, InvalidStatus, status=204, also=RESERVED_PATH_ERRORS),
    )
    async def cancel(
        request: Request, task_id: TaskIdPath, query: Annotated[CancelQuery, Query()]
    ) -> Response:
        """End a task that waits; with force, one that runs too."""
        await gate.call(request, Cancel(parse_task_id(task_id), query.force), TaskRef)
        return Response(status_code=204)

    @router.post(
        "/tasks/{task_id}/retry",
        **route_spec(
            Retry, TaskNotFound, InvalidStatus, answer=TaskStatus, body=RetryBody, body_required=False
        ),
    )
    async def retry(request: Request, task_id: TaskIdPath, query: Annotated[NoQuery, Query()]) -> Response:
        """Bring a dead-lettered or cancelled task back, its counters at zero."""
        found = parse_task_id(task_id)
        body = await bodies.model(request, RetryBody)
        most = -1 if body.max_retries is None else body.max_retries
        ref = await gate.call(request, Retry(found, most), TaskRef)
        return json_response({"task_id": ids.to_text(ref.task_id), "status": STATUS_OF_STATE[ref.state]})


def _ids_of(tasks: tuple[TaskSpec, ...], done: Submitted) -> list[str]:
    """In the order of the request; one that existed under another id, by its unique key, has that one's."""
    found = [task.task_id for task in tasks]
    for existing in done.existing:
        found[existing.position] = existing.task_id
    return [ids.to_text(task_id) for task_id in found]


def add_read_routes(
    router: APIRouter, gate: RestDispatcher, pages: TaskListHandler, stopping: asyncio.Event
) -> None:
    """stopping: once it is set nobody is kept waiting any longer."""

    @router.get(
        "/tasks/{task_id}",
        **route_spec(GetTask, TaskNotFound, answer=TaskShown, text="The task", also=RESERVED_PATH_ERRORS),
    )
    async def get_task(
        request: Request, task_id: TaskIdPath, query: Annotated[TaskQuery, Query()]
    ) -> Response:
        """One task, as it is or, with `wait`, as soon as it has ended or the time is up."""
        found = parse_task_id(task_id)
        if query.wait:
            await _ended(gate, request, found, query, stopping)
        verb = GetTask(
            found,
            with_payload=query.with_payload,
            consistency=query.level,
            with_result=query.with_result,
        )
        view = await gate.call(request, verb, TaskView)
        return json_response(json_views.of_task(view))

    router.get("/tasks", **route_spec(ListTasks, answer=TaskList, text="A page"))(pages.list_tasks)


class TaskListHandler:
    """The list of tasks: what dashboards and scripts ask again and again."""

    def __init__(self, gate: RestDispatcher) -> None:
        self._gate = gate

    def shortcut(self, request: Request) -> Awaitable[Response] | None:
        """The call without FastAPI; None when its parameters are not right, and FastAPI is to say so."""
        query = parse_query(request, TaskListQuery)
        return None if query is None else self.list_tasks(request, query)

    async def list_tasks(self, request: Request, query: Annotated[TaskListQuery, Query()]) -> Response:
        """A page of tasks, newest first. A cursor's pages show every task that was there once, while tasks move."""
        verb = ListTasks(
            STATE_OF_STATUS[query.status] if query.status else 0,
            query.task_type,
            query.queue,
            query.limit,
            query.offset,
            int(query.cursor or 0),
            consistency=query.level,
            worker_id=query.worker_id,
            fingerprint=query.fingerprint,
            oldest_first=query.order == "oldest",
            with_result=query.with_result,
        )
        return text_response(page_text(await self._gate.call(request, verb, TaskPage)))


class _Waiter:
    """The peer of one call that waits: woken by the push, and nothing else."""

    def __init__(self) -> None:
        self.is_over = asyncio.Event()

    def push(self, push: Push) -> None:
        if isinstance(push, TaskEnded):
            self.is_over.set()

    def dismiss(self, error: TqError) -> None:
        self.is_over.set()


async def _ended(
    gate: RestDispatcher, request: Request, task_id: bytes, query: TaskQuery, stopping: asyncio.Event
) -> None:
    """Return when the task has ended or the time is up.

    Raises BrokerUnavailable for a broker that stops, ClientDisconnect for a client that has hung up.
    """
    waiter = _Waiter()
    try:
        if query.level == LOCAL:
            # A Watch is the leader's, and only needed for a task that may still be on its way here.
            verb = GetTask(task_id, round(query.wait * 1000), consistency=LOCAL, with_result=False)
            with suppress(TaskNotFound):
                await _wait(gate.call(request, verb, TaskView, peer=waiter), request, stopping, seconds=None)
                return
        watching = await gate.call(request, Watch((task_id,)), Watching, peer=waiter)
        if not watching.unknown and not watching.ended:
            await _wait(waiter.is_over.wait(), request, stopping, seconds=query.wait)
    finally:
        gate.disconnect(waiter)


async def _wait(
    end: Awaitable[object], request: Request, stopping: asyncio.Event, *, seconds: float | None
) -> None:
    """Raises what `end` does, and as `_ended`. seconds: None when `end` keeps the time itself."""
    over, gone = asyncio.ensure_future(end), asyncio.ensure_future(_disconnected(request))
    waits = [over, gone, asyncio.ensure_future(stopping.wait())]
    try:
        done, _ = await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
    if gone in done:
        raise ClientDisconnect
    if over in done:
        over.result()
    elif stopping.is_set():
        raise BrokerUnavailable("the broker is stopping; ask again, or another node")


async def _disconnected(request: Request) -> None:
    """Return when the client has hung up: then nobody waits any more."""
    while (await request.receive())["type"] != "http.disconnect":
        continue


def add_bulk_routes(router: APIRouter, gate: RestDispatcher, bodies: BodyReader) -> None:

    @router.post("/tasks/bulk/cancel", **_step(CancelMany, CancelManyBody))
    async def cancel(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Cancel tasks; with force, running ones too. Without a status: all that have not ended."""
        body = await bodies.model(request, CancelManyBody)
        if _fingerprint(body):
            raise BadRequest("filter.fingerprint: is of dead letters, which have ended; retry or delete them")
        verb = CancelMany(**_chosen(body), force=body.force)
        return json_response(json_views.of_changed(await gate.call(request, verb, Changed)))

    @router.post("/tasks/bulk/retry", **_step(RetryMany, RetryManyBody))
    async def retry(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Put tasks back to pending. Without a status: dead letters and cancelled ones."""
        body = await bodies.model(request, RetryManyBody)
        max_retries = -1 if body.max_retries is None else body.max_retries
        verb = RetryMany(**_chosen(body), fingerprint=_fingerprint(body), max_retries=max_retries)
        return json_response(json_views.of_changed(await gate.call(request, verb, Changed)))

    @router.post("/tasks/bulk/delete", **_step(ForgetMany, DeleteManyBody))
    async def delete(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Forget ended tasks for good. Without a status: all that have ended."""
        body = await bodies.model(request, DeleteManyBody)
        verb = ForgetMany(**_chosen(body), fingerprint=_fingerprint(body))
        return json_response(json_views.of_changed(await gate.call(request, verb, Changed)))


class _Chosen(TypedDict):
    task_ids: tuple[bytes, ...]
    state: int
    task_type: str
    queue: str
    limit: int
    cursor: int


def _chosen(body: ManyBody) -> _Chosen:
    """Which tasks, as the three verbs have it. Raises BadRequest unless it is said in exactly one way."""
    if bool(body.task_ids) == (body.filter is not None):
        raise BadRequest("task_ids: or filter says which tasks; give one of them, {} for all that may be")
    status = body.filter.status if body.filter else None
    return {
        "task_ids": tuple(dict.fromkeys(body.task_ids)),
        "state": STATE_OF_STATUS[status] if status else 0,
        "task_type": body.filter.task_type if body.filter else "",
        "queue": body.filter.queue if body.filter else "",
        "limit": body.limit,
        "cursor": int(body.cursor or 0),
    }


def _fingerprint(body: ManyBody) -> str:
    return body.filter.fingerprint if body.filter else ""


def _step(
    verb: type[CancelMany] | type[RetryMany] | type[ForgetMany], body: type[ManyBody]
) -> dict[str, Any]:
    return route_spec(verb, answer=ChangedTasks, text="A step; go on at next_cursor", body=body)
