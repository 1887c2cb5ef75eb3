"""Workflow, step and signal endpoints, and their smaller models."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Query
from pydantic import BaseModel, Field
from starlette.requests import Request
from starlette.responses import Response

from tq import json_views
from tq.broker.api.parser_process import ParserProcess
from tq.broker.api.rest.bodies import SUBMIT_BODY_BYTES_MAX, BodyReader, check_media_type
from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import DIGITS, NoQuery, ReadQuery, TaskIdPath, parse_task_id
from tq.broker.api.rest.models.requests import Status, StrictBody
from tq.broker.api.rest.models.responses import Bytes, DecodedValue, Id, TaskStatus, Time
from tq.broker.api.rest.models.types import NO_ID, Base64, Name, NewId
from tq.broker.api.rest.models.workflows import NewWorkflow, read_workflow
from tq.broker.api.rest.openapi import route_spec
from tq.broker.api.workflows import INLINE_BYTES_MAX, send_parts
from tq.errors import BadRequest, InvalidStatus, QueueFull, TaskNotFound
from tq.ids import to_text
from tq.limits import GROUP_MEMBERS_MAX, PAGE_NODES_MAX, SIGNALS_MAX, STEP_BYTES_MAX, STEPS_MAX
from tq.messages import GetWorkflow, ListSteps, Signal, StepPage, SubmitWorkflow, TaskRef, WorkflowTree
from tq.payloads import pack_value
from tq.protocol.validate import check_request
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE


class NewSignal(StrictBody):
    name: Annotated[Name, Field(description="The name that the task waits for.")]
    value: Annotated[Any, Field(description="Any JSON value. A Python task receives it decoded.")] = None
    value_base64: Annotated[Base64, Field(description="Instead of value: bytes to deliver unchanged.")] = None
    signal_id: Annotated[NewId, Field(description="A UUID makes the call idempotent.")] = NO_ID


class WorkflowQuery(ReadQuery):
    offset: Annotated[
        int, Field(ge=0, le=GROUP_MEMBERS_MAX, description="The task's own members to skip."), DIGITS
    ] = 0
    members: Annotated[int, Field(ge=0, le=PAGE_NODES_MAX, description="Members per task."), DIGITS] = 20
    limit: Annotated[int, Field(ge=1, le=PAGE_NODES_MAX, description="Nodes in total."), DIGITS] = 200


class StepsQuery(ReadQuery):
    offset: Annotated[int, Field(ge=0, le=STEPS_MAX + SIGNALS_MAX, description="Steps to skip."), DIGITS] = 0
    value_bytes_max: Annotated[
        int, Field(ge=0, le=STEP_BYTES_MAX, description="Larger values are left out."), DIGITS
    ] = 1024


class WorkflowNodeShown(BaseModel):
    """A task, chain or group. The members of a task are the children of its calls.

    `members` counts them, listed or not. `done` and `total` count the tasks in a chain or group at any depth.
    """

    task_id: Id
    parent_id: Id | None
    depth: int
    role: Literal["task", "chain", "group"]
    task_type: str
    status: Status
    state_reason: str
    members: int
    done: int
    total: int
    failed_task_id: Id | None
    steps: int
    step_name: str | None
    started_at: Time | None
    ended_at: Time | None


class WorkflowShown(BaseModel):
    """`nodes` are in depth-first order, starting with the requested task."""

    nodes: list[WorkflowNodeShown]


class StepShown(BaseModel):
    """`awaited` is false for a signal that the task has not asked for yet."""

    kind: Literal["step", "sleep", "call", "signal"]
    name: str
    occurrence: int
    status: Literal["waiting", "done", "failed", "timed_out"]
    awaited: bool
    created_at: Time | None
    ended_at: Time | None
    due_at: Time | None
    child_id: Id | None
    error: str | None
    value_bytes: int | None
    value_base64: Bytes | None
    value_decoded: DecodedValue | None


class StepList(BaseModel):
    steps: list[StepShown]
    total: int
    next_offset: int | None


def add_workflow_routes(
    router: APIRouter,
    dispatcher: RestDispatcher,
    bodies: BodyReader,
    offload: ParserProcess,
    new_id: Callable[[], bytes],
) -> None:
    submitting = route_spec(
        SubmitWorkflow, QueueFull, response=TaskStatus, status=201, text="Accepted", body=NewWorkflow
    )

    @router.post("/workflows", **submitting)
    async def submit_workflow(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Submit a tree of tasks, chains and groups atomically. The task endpoints accept its id."""
        async with bodies.read(request, SUBMIT_BODY_BYTES_MAX) as body:
            check_media_type(request)
            read = partial(read_workflow, body, new_id(), _trace_headers(request))
            if len(body) <= INLINE_BYTES_MAX:
                planned = read()
            else:
                await dispatcher.check_quota(request)
                planned = await offload.run(read)
            root = await send_parts(
                planned, lambda part: dispatcher.call(request, part, TaskRef, cost=part.total)
            )
        headers = {"Location": f"/api/v1/workflows/{to_text(root.task_id)}"}
        return json_response(json_views.of_ref(root), 201, headers)

    @router.get(
        "/workflows/{task_id}",
        **route_spec(GetWorkflow, TaskNotFound, response=WorkflowShown, text="The tree"),
    )
    async def get_workflow(
        request: Request, task_id: TaskIdPath, query: Annotated[WorkflowQuery, Query()]
    ) -> Response:
        """Get the tree below a chain, a group or any task."""
        message = GetWorkflow(parse_task_id(task_id), query.offset, query.members, query.limit, query.level)
        return json_response(json_views.of_workflow(await dispatcher.call(request, message, WorkflowTree)))

    @router.get(
        "/tasks/{task_id}/steps", **route_spec(ListSteps, TaskNotFound, response=StepList, text="A page")
    )
    async def list_steps(
        request: Request, task_id: TaskIdPath, query: Annotated[StepsQuery, Query()]
    ) -> Response:
        """List a task's steps, sleeps, calls and signals, oldest first."""
        message = ListSteps(parse_task_id(task_id), query.offset, query.value_bytes_max, query.level)
        page = await dispatcher.call(request, message, StepPage)
        return json_response(json_views.of_steps(page, query.offset))

    @router.post(
        "/tasks/{task_id}/signals",
        **route_spec(Signal, TaskNotFound, InvalidStatus, response=TaskStatus, body=NewSignal),
    )
    async def send_signal(
        request: Request, task_id: TaskIdPath, query: Annotated[NoQuery, Query()]
    ) -> Response:
        """Send a signal to an unfinished task, which keeps it until it waits for that name."""
        found = parse_task_id(task_id)
        body = await bodies.model(request, NewSignal)
        if body.value_base64 is not None and body.value is not None:
            raise BadRequest("value: cannot be combined with value_base64")
        value = pack_value(body.value, "value") if body.value_base64 is None else body.value_base64
        message = check_request(Signal(found, body.name, body.signal_id or new_id(), value))
        return json_response(json_views.of_ref(await dispatcher.call(request, message, TaskRef)))


def _trace_headers(request: Request) -> dict[str, str]:
    headers = request.headers
    return {name: ",".join(headers.getlist(name)) for name in (TRACEPARENT, TRACESTATE) if name in headers}
