"""The methods of `taskqueue.v1.Workflows` that read published values."""

import asyncio
import json
from collections.abc import Mapping
from functools import partial

from tq.broker.api.grpc import decode
from tq.broker.api.grpc.dispatch import Context, GrpcDispatcher, parse_checked, unary_handler
from tq.broker.api.grpc.runtime.call import Handler
from tq.broker.api.grpc.task_service import seconds_to_wait
from tq.broker.api.grpc.waiting_peer import WaitingPeer
from tq.broker.service import Caller
from tq.errors import TqError
from tq.json_views.published import shown_values
from tq.messages import PublishedValues, ReadPublished, Reply
from tq.messages.published import check_name
from tq.model.limits import GET_WAIT_MS_MAX
from tq.proto import workflows_pb2 as pb
from tq.proto.taskqueue_pb2 import TaskStatus


def published_handlers(calls: GrpcDispatcher) -> dict[str, Handler]:
    return {
        "ListPublished": unary_handler(
            calls, pb.ListPublishedRequest, _list_of, _listed, needs=ReadPublished
        ),
        "ReadPublished": calls.unary(partial(_read, calls)),
    }


def _list_of(message: pb.ListPublishedRequest, _headers: Mapping[str, str]) -> ReadPublished:
    task_id = decode.read_id(message.task_id, "task_id")
    return ReadPublished(task_id, consistency=decode.level_of(message.consistency))


def _listed(_request: ReadPublished, reply: PublishedValues) -> pb.ListPublishedResponse:
    return pb.ListPublishedResponse(status=TaskStatus.Name(reply.state), values=_values(reply))


def _read_of(message: pb.ReadPublishedRequest) -> ReadPublished:
    problems = decode.FieldErrors()
    task_id = problems.id(message.task_id, "task_id")
    wait_ms = problems.ms(message.wait_seconds, "wait_seconds", GET_WAIT_MS_MAX)
    problems.raise_if_any()
    return ReadPublished(task_id, check_name(message.name), wait_ms, decode.level_of(message.consistency))


async def _read(calls: GrpcDispatcher, context: Context, data: bytes) -> pb.ReadPublishedResponse:
    caller = await calls.permit(context, ReadPublished)
    try:
        read = _read_of(parse_checked(pb.ReadPublishedRequest, data))
    except TqError as error:
        raise calls.charged(caller, error) from None
    reply = await (
        _wait(calls, context, caller, read) if read.wait_ms else context.service.call(caller, read)
    )
    assert isinstance(reply, PublishedValues), "the operation table says so"
    return pb.ReadPublishedResponse(
        status=TaskStatus.Name(reply.state), value=next(iter(_values(reply)), None)
    )


async def _wait(calls: GrpcDispatcher, context: Context, caller: Caller, read: ReadPublished) -> Reply:
    """Wait for a published value. A waiting reader counts as a connection of its namespace."""
    peer = WaitingPeer()
    read = read._replace(wait_ms=max(0, round(seconds_to_wait(context, read.wait_ms) * 1000)))
    with calls.connected(context, peer, caller):
        reading = asyncio.ensure_future(context.service.call(caller._replace(peer=peer), read))
        try:
            done, _ = await asyncio.wait((reading, peer.ended), return_when=asyncio.FIRST_COMPLETED)
        finally:
            reading.cancel()
            context.service.disconnected(peer)
    if reading not in done:
        raise peer.ended.result()
    return reading.result()


def _values(reply: PublishedValues) -> list[pb.PublishedValue]:
    return [
        pb.PublishedValue(name=name, value=value, value_json=json.dumps(decoded.value) if decoded else "")
        for name, _, value, decoded in shown_values(reply)
    ]
