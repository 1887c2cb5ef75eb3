"""The gRPC methods that list flow-control keys, reopen them and set operator overrides."""

from collections.abc import Mapping

from google.protobuf.json_format import ParseDict

from tq.broker.api.grpc.dispatch import GrpcDispatcher, unary_handler
from tq.broker.api.grpc.runtime.call import Handler
from tq.errors import BadRequest
from tq.json_views.limits import LIMITS
from tq.messages import Limits, LimitSet, ListLimits, Reopened, ReopenLimit, SetLimit
from tq.messages.flow import OVERRIDE_VALUES
from tq.model.parsing import parse_rate
from tq.proto import taskqueue_pb2 as pb
from tq.protocol.validate import check_request


def limit_handlers(calls: GrpcDispatcher) -> dict[str, Handler]:
    return {
        "ListLimits": unary_handler(calls, pb.ListLimitsRequest, _list_of, _listed, needs=ListLimits),
        "SetLimit": unary_handler(calls, pb.LimitOverride, _set_of, _was_set, needs=SetLimit),
        "ReopenLimit": unary_handler(calls, pb.ReopenLimitRequest, _reopen_of, _reopened, needs=ReopenLimit),
    }


def _list_of(message: pb.ListLimitsRequest, _headers: Mapping[str, str]) -> ListLimits:
    return check_request(ListLimits(message.limit) if message.limit else ListLimits())


def _listed(_request: ListLimits, reply: Limits) -> pb.ListLimitsResponse:
    return ParseDict(LIMITS.encode(reply), pb.ListLimitsResponse())


def _set_of(message: pb.LimitOverride, _headers: Mapping[str, str]) -> SetLimit:
    count, period_ms = parse_rate(message.rate) if message.rate else (0, 1_000)
    if message.HasField("key") and not message.key:
        raise BadRequest("key: is empty; leave it unset to override every key")
    given = zip(OVERRIDE_VALUES, (message.concurrency, count, message.burst, message.weight), strict=True)
    target = SetLimit(message.scope, message.name, key=message.key)
    return check_request(target.with_values({name: value for name, value in given if value}, period_ms))


def _was_set(_request: SetLimit, _reply: LimitSet) -> pb.SetLimitResponse:
    return pb.SetLimitResponse()


def _reopen_of(message: pb.ReopenLimitRequest, _headers: Mapping[str, str]) -> ReopenLimit:
    return check_request(ReopenLimit(message.name, message.key if message.HasField("key") else None))


def _reopened(_request: ReopenLimit, reply: Reopened) -> pb.ReopenLimitResponse:
    return pb.ReopenLimitResponse(keys=reply.keys, has_more=reply.has_more)
