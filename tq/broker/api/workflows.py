"""Plans and submits the workflows that arrive over REST and gRPC.

Planning 50,000 tasks takes seconds, so large requests are planned in the parser process. Their parts come
back encoded, and the event loop decodes one at a time.
"""

from collections.abc import Awaitable, Callable, Mapping
from hashlib import shake_128
from itertools import count
from typing import NamedTuple

import msgpack

from tq.errors import BadRequest, OutcomeUnknown
from tq.messages import TaskRef
from tq.messages.workflows import AS_ARGUMENT, CHAIN, SubmitWorkflow
from tq.model import ids
from tq.model.metadata import JSON_ARGUMENTS, with_entries
from tq.model.payloads import call_form, pack_call, parse_json
from tq.model.task import TaskSpec
from tq.protocol.validate import check_request
from tq.schedules.templates import Nodes, template_of
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE
from tq.telemetry.tracing import with_trace_headers
from tq.workflows.tree import Call, Node, plan
from tq.workflows.values import is_call_payload

INLINE_BYTES_MAX = 8 * 1024
"""The largest request that is planned on the event loop. It holds at most about 1,000 tasks."""
_TIME_BYTES = 6


class PlannedWorkflow(NamedTuple):
    """A workflow that is ready to be submitted. Each part is a SubmitWorkflow in msgpack."""

    workflow_id: bytes
    parts: list[bytes]


def derived_ids(workflow_id: bytes) -> Callable[[], bytes]:
    """Return a generator of UUIDv7s that depend only on the workflow's id, so that a resend repeats them."""
    time_ms, numbers = int.from_bytes(workflow_id[:_TIME_BYTES], "big"), count()

    def new_id() -> bytes:
        return ids.new_ids(1, time_ms, shake_128(b"%b%d" % (workflow_id, next(numbers))).digest)[0]

    return new_id


def plan_workflow(root: Node, new_id: Callable[[], bytes], headers: Mapping[str, str]) -> PlannedWorkflow:
    """Validate a workflow, and split it into parts.

    `headers` may hold a trace context for the tasks. Raises BadRequest or PayloadTooLarge.
    """
    parts = plan(_prepared(root, headers, has_input=False), new_id)
    return PlannedWorkflow(parts[0].workflow_id, [msgpack.packb(check_request(part)) for part in parts])


def scheduled_template(root: Node) -> tuple[TaskSpec, Nodes]:
    """Return the `task` and `workflow` of a schedule. Raises BadRequest or PayloadTooLarge."""
    return template_of(_prepared(root, {}, has_input=False))


async def send_parts(
    planned: PlannedWorkflow, send: Callable[[SubmitWorkflow], Awaitable[TaskRef]]
) -> TaskRef:
    """Send the parts in order. An unknown outcome lists the workflow's id, so that it can be resent."""
    try:
        for encoded in planned.parts:
            reply = await send(check_request(SubmitWorkflow(*msgpack.unpackb(encoded, use_list=False))))
    except OutcomeUnknown as error:
        # A copy, because all requests in a log entry share one error.
        copy = OutcomeUnknown(error.text, retry_after_ms=error.retry_after_ms, leader=error.leader)
        copy.task_ids = (ids.to_text(planned.workflow_id),)
        raise copy from None
    return reply


def _prepared(node: Node, headers: Mapping[str, str], *, has_input: bool) -> Node:
    if isinstance(node, Call):
        return _prepared_call(node, headers, has_input=has_input)
    members = tuple(
        _prepared(member, headers, has_input=has_input or (node.role == CHAIN and position > 0))
        for position, member in enumerate(node.members)
    )
    on_error = node.on_error and _prepared_call(node.on_error, headers, has_input=True)
    return node._replace(members=members, on_error=on_error)


def _prepared_call(call: Call, headers: Mapping[str, str], *, has_input: bool) -> Call:
    """Add the trace context, and repack JSON arguments if the broker must insert another."""
    task = call.task
    if has_input and call.input_mode == AS_ARGUMENT:
        task = _repacked(task)
    if TRACEPARENT in headers:
        (task,) = with_trace_headers((task,), headers[TRACEPARENT], headers.get(TRACESTATE))
    return Call(task, call.input_mode, call.is_raw)


def _repacked(task: TaskSpec) -> TaskSpec:
    """Convert JSON arguments to msgpack, and mark them so that a worker still converts and checks them."""
    if not task.payload:
        return with_entries(task, {JSON_ARGUMENTS: call_form(None)})
    if is_call_payload(task.payload):
        return task
    field = f"the payload of {task.task_type}"
    try:
        arguments = parse_json(task.payload, field)
    except BadRequest as error:
        raise BadRequest(
            f"{error.text}, so it cannot take the previous result as an argument; set its input to none"
        ) from None
    return with_entries(
        task._replace(payload=pack_call(arguments, field)), {JSON_ARGUMENTS: call_form(arguments)}
    )
