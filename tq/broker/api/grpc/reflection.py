"""`grpc.reflection.v1alpha.ServerReflection`, for tools such as grpcurl. It needs no key."""

from collections.abc import AsyncIterator, Sequence

from grpc_reflection.v1alpha import reflection, reflection_pb2

from tq.broker.api.grpc.anonymous_limit import AnonymousStreamLimit
from tq.broker.api.grpc.dispatch import Context, GrpcDispatcher, parse
from tq.broker.api.grpc.runtime.call import EOF, Handler


class Reflection:
    """Describes the gRPC services to tools such as grpcurl.

    `services` are the full names of the other services.
    """

    name = reflection.SERVICE_NAME

    def __init__(self, calls: GrpcDispatcher, limit: AnonymousStreamLimit, services: Sequence[str]) -> None:
        self._calls = calls
        self._limit = limit
        self._servicer = reflection.aio.ReflectionServicer((*services, self.name))

    def handlers(self) -> dict[str, Handler]:
        """Return the handler for each method's name."""
        return {"ServerReflectionInfo": self._calls.bidirectional(self._serve)}

    async def _serve(self, context: Context) -> None:
        await self._limit.serve(lambda: self._reflect(context))

    async def _reflect(self, context: Context) -> None:
        async for response in self._servicer.ServerReflectionInfo(_requests(context), context):
            await self._calls.write(context, response.SerializeToString())


async def _requests(context: Context) -> AsyncIterator[reflection_pb2.ServerReflectionRequest]:
    while (data := await context.read()) is not EOF:
        yield parse(reflection_pb2.ServerReflectionRequest, data)
