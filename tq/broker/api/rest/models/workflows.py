"""The body of a workflow submit, and its translation to requests.

Nodes are counted before the body is parsed, and validated one at a time, because a model takes 2 KB.
"""

from collections.abc import Callable, Mapping
from itertools import count, islice
from typing import Annotated, Any, Literal, TypeAlias

from pydantic import ConfigDict, Field, ValidationError
from pydantic_core import from_json, to_json

from tq.broker.api.errors import renamed
from tq.broker.api.rest.bodies import parse_body
from tq.broker.api.rest.errors import validation_error
from tq.broker.api.rest.models.convert import task_specs
from tq.broker.api.rest.models.members import scan_members
from tq.broker.api.rest.models.precheck import precheck_parsed
from tq.broker.api.rest.models.requests import NewTask, StrictBody
from tq.broker.api.rest.models.types import NO_ID, OR_NULL, Delay, NewId
from tq.broker.api.workflows import PlannedWorkflow, derived_ids, plan_workflow
from tq.errors import BadRequest, TqError
from tq.messages.workflows import AS_ARGUMENT, AS_PAYLOAD, CHAIN, GROUP, NO_INPUT
from tq.model.limits import GROUP_MEMBERS_MAX, SCHEDULE_NODES_MAX, WORKFLOW_DEPTH_MAX, WORKFLOW_NODES_MAX
from tq.schedules.templates import too_many_nodes_error
from tq.workflows.tree import Call, Composite, Node, too_deep_error, too_large_error, too_wide_error

_INPUT_MODES = {"argument": AS_ARGUMENT, "payload": AS_PAYLOAD, "none": NO_INPUT}
_ROLES = {"chain": CHAIN, "group": GROUP}
_PRECHECKED_BYTES_MIN = 8 * 1024
"""The shortest node that is prechecked. Pydantic quickly reports all errors of a shorter one."""

_Location: TypeAlias = tuple[str | int, ...]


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
    return_exceptions: Annotated[
        bool,
        OR_NULL,
        Field(description="The `group` completes even if members fail, and lists their failures."),
    ] = False


Members = Annotated[list[NewWorkflow] | None, Field(max_length=GROUP_MEMBERS_MAX, fail_fast=True)]
NewWorkflow.model_rebuild()


def read_workflow(body: bytes, spare_id: bytes, headers: Mapping[str, str]) -> PlannedWorkflow:
    """Parse and plan a workflow.

    `spare_id` is used if the root has no id. Raises BadRequest or PayloadTooLarge.
    """
    for nodes, member in enumerate(scan_members(body, b"chain", b"group"), 2):
        _check_size(_ROLES[member.key.decode()], member.position + 1, member.depth, nodes)
    try:
        found = from_json(body)
    except ValueError:
        parse_body(NewWorkflow, body)  # reports the syntax error with its position
        raise
    sent, members = _validated(found, ())
    root = sent.task or sent
    root.task_id = root.task_id or spare_id
    new_id = derived_ids(root.task_id)
    return plan_workflow(_TreeReader(new_id).node(sent, members, (), ""), new_id, headers)


def read_scheduled_workflow(found: Any, new_id: Callable[[], bytes]) -> Node:
    """Validate the parsed JSON of a schedule's `workflow`. Raises BadRequest or PayloadTooLarge."""
    if any(islice(scan_members(to_json(found), b"chain", b"group"), SCHEDULE_NODES_MAX, None)):
        raise too_many_nodes_error()
    location = ("workflow",)
    return _TreeReader(new_id).node(*_validated(found, location), location, "workflow.")


def _check_size(role: int, members: int, depth: int, nodes: int) -> None:
    if depth > WORKFLOW_DEPTH_MAX:
        raise too_deep_error()
    if members > GROUP_MEMBERS_MAX:
        raise too_wide_error(role)
    if nodes > WORKFLOW_NODES_MAX:
        raise too_large_error()


def _validated(found: Any, location: _Location) -> tuple[NewWorkflow, list[Any]]:
    """Validate a node without its members, which are moved out of `found` and returned."""
    members = _take_members(found)
    text = to_json(found)
    if len(text) >= _PRECHECKED_BYTES_MIN:
        _precheck(found, location)
    try:
        return NewWorkflow.model_validate_json(text), members
    except ValidationError as error:
        details = error.errors(include_url=False, include_context=False, include_input=False)
        raise validation_error({**each, "loc": (*location, *each["loc"])} for each in details) from None


def _take_members(found: Any) -> list[Any]:
    """Remove and return a node's members.

    The members of an error handler are dropped: a handler that has a list is rejected in any case.
    """
    members: list[Any] = []
    if isinstance(found, dict):
        _take_members(found.get("on_error"))
        for field in _ROLES:
            if isinstance(found.get(field), list):
                members, found[field] = found[field], []
    return members


def _precheck(found: Any, location: _Location) -> None:
    if isinstance(found, dict):
        precheck_parsed(NewWorkflow, found, location)
        precheck_parsed(NewTask, found.get("task"), (*location, "task"))
        _precheck(found.get("on_error"), (*location, "on_error"))


class _TreeReader:
    def __init__(self, new_id: Callable[[], bytes]) -> None:
        self._new_id = new_id
        self._nodes = count(2)

    def node(self, sent: NewWorkflow, members: list[Any], location: _Location, place: str) -> Node:
        """Convert a node and its members.

        `place` is `location` as a prefix for error messages. `members` is emptied to free its memory.
        """
        if (sent.task, sent.chain, sent.group).count(None) != 2:
            raise BadRequest(f"{place.removesuffix('.') or 'body'}: set exactly one of task, chain and group")
        if sent.return_exceptions and sent.group is None:
            raise BadRequest(f"{place}return_exceptions: applies only to a group")
        if sent.task is not None:
            return _call(sent, place, self._new_id)
        if sent.raw_result or sent.input != "argument":
            field = "raw_result" if sent.raw_result else "input"
            raise BadRequest(f"{place}{field}: applies only to a task; set it on the members")
        field, nodes = "group" if sent.chain is None else "chain", []
        for position, found in enumerate(members):
            _check_size(_ROLES[field], len(members), len(location) // 2 + 1, next(self._nodes))
            members[position], inner = None, (*location, field, position)
            nodes.append(self.node(*_validated(found, inner), inner, f"{place}{field}[{position}]."))
        on_error = None if sent.on_error is None else _call(sent.on_error, f"{place}on_error.", self._new_id)
        return Composite(
            _ROLES[field], tuple(nodes), on_error, sent.task_id, sent.result_ttl, sent.return_exceptions
        )


def _call(sent: NewWorkflow, place: str, new_id: Callable[[], bytes]) -> Call:
    if sent.task is None or sent.chain is not None or sent.group is not None:
        raise BadRequest(f"{place}task: an error handler must be a single task")
    for field in ("task_id", "on_error", "result_ttl", "return_exceptions"):
        if getattr(sent, field):
            raise BadRequest(f"{place}{field}: applies only to a chain or group")
    try:
        (task,) = task_specs([sent.task], new_id)
    except TqError as error:
        raise renamed(error, lambda path: path.replace("tasks[0]", f"{place}task", 1)) from None
    return Call(task, _INPUT_MODES[sent.input], sent.raw_result)
