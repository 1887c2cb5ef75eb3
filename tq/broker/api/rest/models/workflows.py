"""The body of a workflow submit, and its translation to requests."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Literal

from pydantic import ConfigDict, Field

from tq.broker.api.errors import renamed
from tq.broker.api.rest.bodies import parse_body
from tq.broker.api.rest.models.convert import task_specs
from tq.broker.api.rest.models.requests import NewTask, StrictBody
from tq.broker.api.rest.models.types import NO_ID, OR_NULL, Delay, NewId
from tq.broker.api.workflows import PlannedWorkflow, derived_ids, plan_workflow
from tq.errors import BadRequest, TqError
from tq.limits import GROUP_MEMBERS_MAX
from tq.messages.workflows import AS_ARGUMENT, AS_PAYLOAD, CHAIN, GROUP, NO_INPUT
from tq.workflow import Call, Composite, Node

_INPUT_MODES = {"argument": AS_ARGUMENT, "payload": AS_PAYLOAD, "none": NO_INPUT}


class NewWorkflow(StrictBody):
    """A workflow or one of its members. Set exactly one of `task`, `chain` and `group`."""

    model_config = ConfigDict(
        json_schema_extra={
            "example": {
                "chain": [
                    {"task": {"task_type": "fetch", "payload_json": ["https://example.org"]}},
                    {"task": {"task_type": "store", "payload_json": {"table": "pages"}}},
                ]
            }
        }
    )

    task: NewTask | None = None
    input: Annotated[
        Literal["argument", "payload", "none"],
        OR_NULL,
        Field(description="How `task` takes the previous result: as its first argument, or as its payload."),
    ] = "argument"
    raw_result: Annotated[
        bool, OR_NULL, Field(description="The result of `task` is not msgpack, so pass it on as bytes.")
    ] = False
    chain: Annotated[Members, Field(description="Members that run one after another.")] = None
    group: Annotated[Members, Field(description="Members that run in parallel.")] = None
    task_id: Annotated[
        NewId, Field(description="A UUID for a chain or group. On the root it makes the submit idempotent.")
    ] = NO_ID
    on_error: Annotated[
        NewWorkflow | None,
        Field(description="A `task` to run if the chain or group fails. Its input is the failed task's id."),
    ] = None
    result_ttl: Annotated[
        Delay, OR_NULL, Field(description="Seconds to keep a root chain or group after it completes.")
    ] = 0


Members = Annotated[list[NewWorkflow] | None, Field(max_length=GROUP_MEMBERS_MAX, fail_fast=True)]
NewWorkflow.model_rebuild()


def read_workflow(body: bytes, spare_id: bytes, headers: Mapping[str, str]) -> PlannedWorkflow:
    """`spare_id` is used if the root has no id. Raises BadRequest or PayloadTooLarge."""
    sent = parse_body(NewWorkflow, body)
    root = sent.task or sent
    root.task_id = root.task_id or spare_id
    new_id = derived_ids(root.task_id)
    return plan_workflow(_node(sent, "", new_id), new_id, headers)


def _node(sent: NewWorkflow, place: str, new_id: Callable[[], bytes]) -> Node:
    if (sent.task, sent.chain, sent.group).count(None) != 2:
        raise BadRequest(f"{place.removesuffix('.') or 'body'}: set exactly one of task, chain and group")
    if sent.task is not None:
        return _call(sent, place, new_id)
    if sent.raw_result or sent.input != "argument":
        field = "raw_result" if sent.raw_result else "input"
        raise BadRequest(f"{place}{field}: applies only to a task; set it on the members")
    role, field = (GROUP, "group") if sent.chain is None else (CHAIN, "chain")
    members = tuple(
        _node(member, f"{place}{field}[{position}].", new_id)
        for position, member in enumerate(sent.chain or sent.group or ())
    )
    on_error = None if sent.on_error is None else _call(sent.on_error, f"{place}on_error.", new_id)
    return Composite(role, members, on_error, sent.task_id, sent.result_ttl)


def _call(sent: NewWorkflow, place: str, new_id: Callable[[], bytes]) -> Call:
    if sent.task is None or sent.chain is not None or sent.group is not None:
        raise BadRequest(f"{place}task: an error handler must be a single task")
    for field in ("task_id", "on_error", "result_ttl"):
        if getattr(sent, field):
            raise BadRequest(f"{place}{field}: applies only to a chain or group")
    try:
        (task,) = task_specs([sent.task], new_id)
    except TqError as error:
        raise renamed(error, lambda path: path.replace("tasks[0]", f"{place}task", 1)) from None
    return Call(task, _INPUT_MODES[sent.input], sent.raw_result)
