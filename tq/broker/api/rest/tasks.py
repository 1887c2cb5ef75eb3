"""Calls that make tasks and change them: submit, one or many, cancel, retry."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated, TypeAlias

from fastapi import APIRouter, Query
from starlette.requests import Request
from starlette.responses import Response

from tq import documents, ids
from tq.broker.api.field_names import renamed
from tq.broker.api.rest.answers import SubmittedTask, SubmittedTasks, TaskStatus
from tq.broker.api.rest.bodies import SUBMIT_BODY_BYTES_MAX, BodyReader, check_media_type
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.gate import RestDispatcher
from tq.broker.api.rest.openapi import RESERVED_PATH_ERRORS, response_spec, route_spec
from tq.broker.api.rest.parameters import CancelQuery, NoQuery, TaskIdPath, parse_task_id
from tq.broker.api.rest.schemas import NewTask, NewTasks, RetryBody
from tq.broker.api.rest.specs import read_task, read_tasks
from tq.broker.offload import Offload, takes_long
from tq.errors import InvalidStatus, TaskNotFound, TqError
from tq.spans import with_trace_headers
from tq.task import STATUS_OF_STATE, TaskSpec
from tq.trace_context import TRACEPARENT, TRACESTATE
from tq.verbs import Cancel, Retry, Submit, Submitted, TaskRef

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
        document = documents.of_submitted(task_id, done.states[0], created_ms)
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
