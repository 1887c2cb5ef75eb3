"""Workflow, step and signal endpoints, and their smaller models."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, Literal

from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from tq.broker.api.parser_process import ParserProcess
from tq.broker.api.rest.bodies import SUBMIT_BODY_BYTES_MAX, check_media_type
from tq.broker.api.rest.dispatch import service_of
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import DIGITS, NoParameters, ReadQuery
from tq.broker.api.rest.models.types import NO_ID, NewId
from tq.broker.api.rest.models.workflows import NewWorkflow, read_workflow
from tq.broker.api.rest.openapi import route_spec
from tq.broker.api.rest.router import Router
from tq.broker.api.rest.routes.asking import SignalBody
from tq.broker.api.workflows import INLINE_BYTES_MAX, send_parts
from tq.errors import InvalidStatus, QueueFull, TaskNotFound
from tq.json_views.tasks import TASK_REF
from tq.json_views.timeline import TIMELINE
from tq.json_views.workflows import RESULT_PAGE, STEP_PAGE, WORKFLOW, decodable_steps
from tq.messages import GetTimeline, GetWorkflow, ListSteps, ReadResults, Signal, SubmitWorkflow, TaskRef
from tq.messages.results import CURSOR_CHARS_MAX
from tq.model.ids import to_text
from tq.model.limits import GROUP_MEMBERS_MAX, PAGE_NODES_MAX, SIGNALS_MAX, STEP_BYTES_MAX, STEPS_MAX
from tq.protocol.validate import check_request
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE


class NewSignal(SignalBody):
    signal_id: Annotated[NewId, Field(description="A UUID makes the call idempotent.")] = NO_ID


class WorkflowQuery(ReadQuery):
    offset: Annotated[
        int, Field(ge=0, le=GROUP_MEMBERS_MAX, description="The task's own members to skip."), DIGITS
    ] = 0
    members: Annotated[int, Field(ge=0, le=PAGE_NODES_MAX, description="Members per task."), DIGITS] = 20
    limit: Annotated[int, Field(ge=1, le=PAGE_NODES_MAX, description="Nodes in total."), DIGITS] = 200
    failed: Annotated[
        Literal["in_order", "first", "only"], Field(description="How to list members with a failed task.")
    ] = "in_order"


class ResultQuery(NoParameters):
    cursor: Annotated[
        str,
        Field(
            max_length=CURSOR_CHARS_MAX, pattern=r"^[ -~]*$", description="The previous page's `next_cursor`."
        ),
    ] = ""


class StepsQuery(ReadQuery):
    offset: Annotated[int, Field(ge=0, le=STEPS_MAX + SIGNALS_MAX, description="Steps to skip."), DIGITS] = 0
    value_bytes_max: Annotated[
        int, Field(ge=0, le=STEP_BYTES_MAX, description="Larger values are left out."), DIGITS
    ] = 1024


def add_workflow_routes(api: Router, parser: ParserProcess, new_id: Callable[[], bytes]) -> None:

    @api.handle(
        "POST /workflows",
        route_spec(SubmitWorkflow, TASK_REF, "Accepted", status=201, errors=[QueueFull], body=NewWorkflow),
    )
    async def submit_workflow(request: Request, query: NoParameters) -> Response:
        """Submit a tree of tasks, chains and groups atomically. The task endpoints accept its id."""
        async with api.bodies.read(request, SUBMIT_BODY_BYTES_MAX) as body:
            check_media_type(request)
            read = partial(read_workflow, body, new_id(), _trace_headers(request))
            if len(body) <= INLINE_BYTES_MAX:
                planned = read()
            else:
                await api.dispatcher.check_quota(request)
                planned = await parser.run(read, service_of(request).namespace)
            root = await send_parts(
                planned, lambda part: api.dispatcher.call(request, part, TaskRef, cost=part.total)
            )
        headers = {"Location": f"/api/v1/workflows/{to_text(root.task_id)}"}
        return json_response(TASK_REF.encode(root), 201, headers)

    @api.translate("GET /workflows/{task_id}", WORKFLOW, "The tree", errors=[TaskNotFound])
    def get_workflow(task_id: bytes, query: WorkflowQuery) -> GetWorkflow:
        """Get the tree below a chain, a group or any task."""
        read = GetWorkflow(task_id, query.offset, query.members, query.limit, query.level, counts_calls=True)
        return read._replace(failed_first=query.failed == "first", failed_only=query.failed == "only")

    @api.translate("GET /tasks/{task_id}/result", RESULT_PAGE, "A page", errors=[TaskNotFound, InvalidStatus])
    def read_result(task_id: bytes, query: ResultQuery) -> ReadResults:
        """Get a completed task's result in pages, as that of a large group requires."""
        return check_request(ReadResults(task_id, query.cursor))

    @api.translate(
        "GET /tasks/{task_id}/steps",
        STEP_PAGE,
        "A page",
        source=lambda request, page: decodable_steps(page, request.offset),
        errors=[TaskNotFound],
    )
    def list_steps(task_id: bytes, query: StepsQuery) -> ListSteps:
        """List a task's steps, sleeps, calls and signals, oldest first."""
        return ListSteps(task_id, query.offset, query.value_bytes_max, query.level)

    @api.translate("GET /tasks/{task_id}/timeline", TIMELINE, "The events", errors=[TaskNotFound])
    def get_timeline(task_id: bytes, query: ReadQuery) -> GetTimeline:
        """Get a task's runs, steps and waits in time order."""
        return GetTimeline(task_id, query.level)

    @api.translate("POST /tasks/{task_id}/signals", TASK_REF, errors=[TaskNotFound, InvalidStatus])
    def send_signal(task_id: bytes, body: NewSignal) -> Signal:
        """Send a signal to an unfinished task, which keeps it until it waits for that name."""
        return check_request(Signal(task_id, body.name, body.signal_id or new_id(), body.packed_value()))


def _trace_headers(request: Request) -> dict[str, str]:
    headers = request.headers
    return {name: ",".join(headers.getlist(name)) for name in (TRACEPARENT, TRACESTATE) if name in headers}
