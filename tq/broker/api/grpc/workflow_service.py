"""The methods of `taskqueue.v1.Workflows`."""

import asyncio
import json
from collections.abc import Callable, Mapping
from functools import partial

from tq.broker.api.asking import TIMEOUT_S, Ask
from tq.broker.api.errors import renamed
from tq.broker.api.grpc import decode, encode
from tq.broker.api.grpc.dispatch import Context, GrpcDispatcher, parse_checked, unary_handler
from tq.broker.api.grpc.precheck import check_workflow_size
from tq.broker.api.grpc.published import published_handlers
from tq.broker.api.grpc.runtime.call import Handler
from tq.broker.api.grpc.task_service import seconds_to_wait
from tq.broker.api.grpc.waiting_peer import WaitingPeer
from tq.broker.api.parser_process import ParserProcess
from tq.broker.api.workflows import INLINE_BYTES_MAX, PlannedWorkflow, derived_ids, plan_workflow, send_parts
from tq.broker.awaiting import awaited
from tq.errors import BadRequest, PayloadTooLarge, TqError
from tq.json_views.workflows import ANSWER_STATUSES, STEP_KINDS, STEP_STATUSES, decodable_steps, with_parents
from tq.messages import (
    Answer,
    GetWorkflow,
    ListSteps,
    ReadResults,
    Reply,
    Request,
    ResultPage,
    Signal,
    Step,
    StepPage,
    SubmitWorkflow,
    TaskRef,
    WorkflowTree,
)
from tq.messages.answers import REPLIED
from tq.messages.workflows import AS_ARGUMENT, AS_PAYLOAD, CHAIN, GROUP, NO_INPUT
from tq.model import ids
from tq.model.limits import GET_WAIT_MS_MAX, SCHEDULE_NODES_MAX
from tq.model.payloads import pack_value, parse_json, readable_result
from tq.model.retry import DELAY_MS_MAX
from tq.proto import workflows_pb2 as pb
from tq.proto.taskqueue_pb2 import TaskStatus
from tq.schedules.templates import too_many_nodes_error
from tq.workflows.tree import NAME_OF_ROLE, Call, Composite, Node

SIGNAL_JSON_CHARS_MAX = 64 * 1024
"""The longest JSON of a signal. More could hold up the event loop."""
_INPUT_MODES: dict[int, int] = {
    pb.INPUT_MODE_ARGUMENT: AS_ARGUMENT,
    pb.INPUT_MODE_PAYLOAD: AS_PAYLOAD,
    pb.INPUT_MODE_NONE: NO_INPUT,
}


class Workflows:
    name = pb.DESCRIPTOR.services_by_name["Workflows"].full_name

    def __init__(self, calls: GrpcDispatcher, *, new_id: Callable[[], bytes]) -> None:
        self._calls = calls
        self._new_id = new_id
        self._offload = ParserProcess()

    def handlers(self) -> dict[str, Handler]:
        """Return the handler for each method's name."""
        calls = self._calls
        return {
            "SubmitWorkflow": calls.unary(self._submit),
            "GetWorkflow": unary_handler(calls, pb.GetWorkflowRequest, _get_of, _tree, needs=GetWorkflow),
            "ReadResults": unary_handler(calls, pb.ReadResultsRequest, _read_of, _results, needs=ReadResults),
            "ListSteps": unary_handler(calls, pb.ListStepsRequest, _list_of, _steps, needs=ListSteps),
            "SendSignal": unary_handler(calls, pb.SendSignalRequest, self._signal_of, _sent, needs=Signal),
            "Ask": calls.unary(self._ask),
            **published_handlers(calls),
        }

    def stop(self) -> None:
        self._offload.close()

    async def _submit(self, context: Context, data: bytes) -> pb.SubmitWorkflowResponse:
        caller = await self._calls.permit(context, SubmitWorkflow)
        service = context.service
        read = partial(read_workflow, data, self._new_id(), context.headers)
        is_small = len(data) <= INLINE_BYTES_MAX
        quota = None if is_small else service.quota(caller)
        if quota is not None and quota.remaining < 1 and (refusal := service.charge(caller)):
            raise refusal
        try:
            planned = read() if is_small else await self._offload.run(read, service.namespace)
        except TqError as error:
            raise self._calls.charged(caller, error) from None

        async def send(part: SubmitWorkflow) -> TaskRef:
            charged = caller._replace(is_charged=part.offset > 0, cost=part.total)
            size = len(data) * len(part.nodes) // part.total
            reply = await awaited(partial(service.handle_in_turn, charged, part, size))
            assert isinstance(reply, TaskRef)
            return reply

        root = await send_parts(planned, send)
        return pb.SubmitWorkflowResponse(
            task_id=ids.to_text(root.task_id), status=TaskStatus.Name(root.state)
        )

    def _signal_of(self, message: pb.SendSignalRequest, _headers: Mapping[str, str]) -> Signal:
        value, task_id = _value_of(message), decode.read_id(message.task_id, "task_id")
        signal_id = decode.read_id(message.signal_id, "signal_id") if message.signal_id else self._new_id()
        return decode.FieldErrors().check(Signal(task_id, message.name, signal_id, value))

    async def _ask(self, context: Context, data: bytes) -> pb.Answer:
        caller, service = await self._calls.permit(context, Signal), context.service
        try:
            message = parse_checked(pb.AskRequest, data)
            task_id, key = (
                decode.read_id(message.task_id, "task_id"),
                message.key or ids.to_text(self._new_id()),
            )
            ask, timeout_ms = Ask(task_id, message.name, _value_of(message), key), _timeout_ms_of(message)
        except TqError as error:
            raise self._calls.charged(caller, error) from None
        peer = WaitingPeer()

        async def call(request: Request) -> Reply:
            return await service.call(
                caller._replace(peer=peer, is_charged=type(request) is not Signal), request
            )

        with self._calls.connected(context, peer, caller):
            asking = asyncio.ensure_future(ask.run(call, seconds_to_wait(context, timeout_ms)))
            try:
                await asyncio.wait((asking, peer.ended), return_when=asyncio.FIRST_COMPLETED)
            finally:
                asking.cancel()
                service.disconnected(peer)
        if not asking.done():
            raise ask.unknown(peer.ended.result().text)
        return _answer(Answer(REPLIED, asking.result()))


def _value_of(message: pb.SendSignalRequest | pb.AskRequest) -> bytes:
    if not message.HasField("value_json"):
        return message.value
    if len(message.value_json) > SIGNAL_JSON_CHARS_MAX:
        raise PayloadTooLarge(
            f"value_json: is longer than {SIGNAL_JSON_CHARS_MAX} characters; send msgpack in value"
        )
    return pack_value(parse_json(message.value_json, "value_json"), "value_json")


def _timeout_ms_of(message: pb.AskRequest) -> int:
    if not message.HasField("timeout_seconds"):
        return TIMEOUT_S * 1000
    problems = decode.FieldErrors()
    timeout_ms = problems.ms(message.timeout_seconds, "timeout_seconds", GET_WAIT_MS_MAX)
    problems.raise_if_any()
    return timeout_ms


def read_workflow(data: bytes, spare_id: bytes, headers: Mapping[str, str]) -> PlannedWorkflow:
    """Decode and plan a workflow.

    `spare_id` is used if the root has no id. Raises BadRequest or PayloadTooLarge.
    """
    check_workflow_size(data)
    sent = parse_checked(pb.SubmitWorkflowRequest, data).workflow
    kind = _kind_of(sent, "workflow")
    root = getattr(sent, kind)
    root.task_id = root.task_id or ids.to_text(spare_id)
    new_id = derived_ids(decode.read_id(root.task_id, f"workflow.{kind}.task_id"))
    return plan_workflow(_node(sent, "workflow", new_id), new_id, headers)


def read_scheduled_workflow(sent: pb.WorkflowSpec, new_id: Callable[[], bytes]) -> Node:
    """Decode a schedule's workflow. Raises BadRequest or PayloadTooLarge."""
    nodes = [sent]
    for node in nodes:  # it grows, breadth first
        members = node.chain.members or node.group.members
        if len(nodes) + len(members) > SCHEDULE_NODES_MAX:
            raise too_many_nodes_error()
        nodes += members
    return _node(sent, "workflow", new_id)


def _kind_of(sent: pb.WorkflowSpec, place: str) -> str:
    kind = sent.WhichOneof("kind")
    if kind is None:
        raise BadRequest(f"{place}: set one of task, chain and group")
    return str(kind)


def _node(sent: pb.WorkflowSpec, place: str, new_id: Callable[[], bytes]) -> Node:
    kind = _kind_of(sent, place)
    if kind == "task":
        return _call(sent, place, new_id)
    if sent.input or sent.raw_result:
        raise BadRequest(f"{place}: input and raw_result apply only to a task; set them on the members")
    role, given = (CHAIN, sent.chain) if kind == "chain" else (GROUP, sent.group)
    place = f"{place}.{kind}"
    problems = decode.FieldErrors()
    task_id = problems.id(given.task_id, f"{place}.task_id") if given.task_id else b""
    result_ttl_ms = problems.ms(given.result_ttl_seconds, f"{place}.result_ttl_seconds", DELAY_MS_MAX)
    problems.raise_if_any()
    members = tuple(
        _node(member, f"{place}.members[{position}]", new_id) for position, member in enumerate(given.members)
    )
    on_error = _call(given.on_error, f"{place}.on_error", new_id) if given.HasField("on_error") else None
    return Composite(role, members, on_error, task_id, result_ttl_ms, given.return_exceptions)


def _call(sent: pb.WorkflowSpec, place: str, new_id: Callable[[], bytes]) -> Call:
    if not sent.HasField("task"):
        raise BadRequest(f"{place}: an error handler must be a single task")
    if sent.input not in _INPUT_MODES:
        raise BadRequest(f"{place}.input: {sent.input} is not an InputMode value")
    try:
        (task,) = decode.submit_of((sent.task,), new_id=new_id, batch=False).tasks
    except TqError as error:
        raise renamed(error, lambda path: f"{place}.{path}") from None
    return Call(task, _INPUT_MODES[sent.input], sent.raw_result)


def _get_of(message: pb.GetWorkflowRequest, _headers: Mapping[str, str]) -> GetWorkflow:
    request = GetWorkflow(decode.read_id(message.task_id, "task_id"), message.offset)
    request = request._replace(
        members_max=message.members if message.HasField("members") else request.members_max,
        nodes_max=message.limit or request.nodes_max,
        counts_calls=True,
        failed_only=message.failed_only,
        consistency=decode.level_of(message.consistency),
    )
    names = {"members_max": "members", "nodes_max": "limit"}
    return decode.FieldErrors().check(request, lambda path: names.get(path, path))


def _read_of(message: pb.ReadResultsRequest, _headers: Mapping[str, str]) -> ReadResults:
    return decode.FieldErrors().check(ReadResults(decode.read_id(message.task_id, "task_id"), message.cursor))


def _results(_request: ReadResults, page: ResultPage) -> pb.ReadResultsResponse:
    return pb.ReadResultsResponse(data=page.data, next_cursor=page.next_cursor)


def _list_of(message: pb.ListStepsRequest, _headers: Mapping[str, str]) -> ListSteps:
    task_id = decode.read_id(message.task_id, "task_id")
    request = ListSteps(task_id, message.offset, consistency=decode.level_of(message.consistency))
    if message.HasField("value_bytes_max"):
        request = request._replace(value_bytes_max=message.value_bytes_max)
    return decode.FieldErrors().check(request)


def _tree(_request: GetWorkflow, tree: WorkflowTree) -> pb.GetWorkflowResponse:
    return pb.GetWorkflowResponse(
        nodes=(
            pb.WorkflowNode(
                task_id=ids.to_text(node.task_id),
                parent_id=_id(parent_id),
                depth=node.depth,
                role=NAME_OF_ROLE[node.role],
                task_type=node.task_type,
                status=TaskStatus.Name(node.state),
                state_reason=node.state_reason,
                members=node.members,
                done=node.done,
                total=node.total,
                failed=node.failed,
                failed_members=node.failed_members,
                failed_task_id=_id(node.failed_id),
                steps=node.steps,
                step_name=node.step_name,
                started_at=encode.optional_stamp(node.started_ms),
                ended_at=encode.optional_stamp(node.ended_ms),
            )
            for node, parent_id in with_parents(tree)
        )
    )


def _steps(request: ListSteps, page: StepPage) -> pb.ListStepsResponse:
    steps, total, next_offset = decodable_steps(page, request.offset)
    return pb.ListStepsResponse(steps=map(_step, steps), total=total, next_offset=next_offset)


def _step(step: Step) -> pb.Step:
    return pb.Step(
        kind=STEP_KINDS[step.kind],
        name=step.name,
        occurrence=step.occurrence,
        status=STEP_STATUSES[step.state],
        awaited=step.is_awaited,
        cancelled=step.is_cancelled,
        signal=step.signal,
        signals=step.signals,
        created_at=encode.optional_stamp(step.created_ms),
        ended_at=encode.optional_stamp(step.ended_ms),
        due_at=encode.optional_stamp(step.due_ms),
        child_id=_id(step.child_id),
        error=step.error,
        value_bytes=step.value_bytes if step.value_bytes >= 0 else None,
        value=step.value,
        value_json=_json_of(step.value or b""),
        answer=None if step.answer is None else _answer(step.answer),
    )


def _answer(answer: Answer) -> pb.Answer:
    return pb.Answer(
        status=ANSWER_STATUSES[answer.state],
        value=answer.value,
        value_json=_json_of(answer.value),
        reason=answer.reason,
    )


def _json_of(value: bytes) -> str:
    readable = readable_result(value, is_call=True)
    return json.dumps(readable.value) if readable else ""


def _sent(_request: Signal, task: TaskRef) -> pb.SendSignalResponse:
    return pb.SendSignalResponse(task_id=ids.to_text(task.task_id), status=TaskStatus.Name(task.state))


def _id(task_id: bytes | None) -> str:
    return ids.to_text(task_id) if task_id else ""
