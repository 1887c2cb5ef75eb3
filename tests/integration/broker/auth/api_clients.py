"""One interface to every API: send a request with a key and get the error code.

Add a new API to APIS, and a column to `tests.support.samples`.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, NamedTuple, Protocol

import grpc
import httpx
import websockets

from tests.integration.broker.api.serving import ProtocolClient
from tests.support.samples import SAMPLES
from tq.broker.admission.limits import Admission, Limits
from tq.broker.api.grpc.server import GrpcServer
from tq.broker.api.rest.app import RestContext
from tq.broker.api.rest.server import RestServer
from tq.broker.api.tcp.server import TcpServer
from tq.broker.auth.audit import AuditLog
from tq.broker.auth.permissions import Access
from tq.broker.auth.rate_limit import RateLimiter
from tq.broker.auth.tls import TlsContext
from tq.broker.backend import Capabilities, Peer, ReplyCallback
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Service
from tq.clock import SystemClock
from tq.errors import Unsupported
from tq.messages import (
    Request,
)
from tq.model import ids
from tq.proto import taskqueue_pb2 as pb
from tq.proto.schedules_pb2_grpc import SchedulesStub
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub
from tq.proto.workflows_pb2_grpc import WorkflowsStub
from tq.protocol.events import CloseReceived, Welcomed

RequestType = type[Request]


class Recorder:
    """A backend that records each request type and replies Unsupported."""

    capabilities = Capabilities()
    depth = 0

    def __init__(self) -> None:
        self.seen: list[RequestType] = []

    async def start(self) -> None:
        return

    async def stop(self) -> None:
        return

    def disconnected(self, peer: Peer) -> None:
        return

    def handle(self, peer: Peer, request: Request, answer: ReplyCallback) -> None:
        self.seen.append(type(request))
        answer(Unsupported("the recorder only records"))


class ServerParts(NamedTuple):
    """The dependencies of a server. `tls` is None for plaintext."""

    service: Service
    admission: Admission
    counters: RequestCounters
    tls: TlsContext | None = None


def server_parts(
    access: Access, recorder: Recorder, tls: TlsContext | None = None, rates: RateLimiter | None = None
) -> ServerParts:
    def never(error: BaseException) -> None:
        raise AssertionError("the broker would stop") from error

    admission, counters = Admission(Limits()), RequestCounters()
    audit = AuditLog(SystemClock().monotonic_ms)
    service = Service(recorder, access, admission, counters, never, rates, audit=audit)
    return ServerParts(service, admission, counters, tls)


class ApiClient(Protocol):
    """A client of a running server."""

    address: tuple[str, int]

    async def send(self, request_type: RequestType, token: str | None) -> str:
        """Return the error code, or an empty string on success. A `token` of None sends no key."""
        ...


class Api(NamedTuple):
    """`open` runs the server and yields a client. `offers` holds the API's request types."""

    open: Callable[[ServerParts], AbstractAsyncContextManager[ApiClient]]
    offers: frozenset[RequestType]


# ---------------------------------------------------------------- TCP


class TcpClient:
    def __init__(self, address: tuple[str, int]) -> None:
        self.address = address

    async def send(self, request_type: RequestType, token: str | None) -> str:
        peer = ProtocolClient(*await asyncio.open_connection(*self.address))
        peer.core.start_hello("client", token or "", "test")
        peer.flush()
        try:
            while not any(isinstance(event, Welcomed | CloseReceived) for event in peer.events):
                await peer._read()
            greeting = peer.events[0]
            if isinstance(greeting, CloseReceived):
                return greeting.error.code if greeting.error else ""
            return str(getattr(await peer.ask(SAMPLES[request_type].request), "code", ""))
        finally:
            await peer.hang_up()


@asynccontextmanager
async def open_tcp(parts: ServerParts) -> AsyncIterator[ApiClient]:
    server = TcpServer(parts.service, parts.admission, parts.counters, SystemClock(), node_id="n")
    try:
        yield TcpClient(await server.open("127.0.0.1", 0, parts.tls.context if parts.tls else None))
    finally:
        await server.abort()


# ---------------------------------------------------------------- REST


class RestClient:
    def __init__(self, address: tuple[str, int]) -> None:
        self.address = address
        self._at = f"{address[0]}:{address[1]}"

    async def send(self, request_type: RequestType, token: str | None) -> str:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        method, path, body, prefix = SAMPLES[request_type].rest
        location = f"{self._at}{prefix}{path}"
        if method == "WEBSOCKET":
            return await self._watch(location, headers)
        async with httpx.AsyncClient(headers=headers, trust_env=False, verify=False) as client:
            answer = await client.request(method, f"http://{location}", json=body)
        assert answer.status_code != 404, path
        return "" if answer.is_success else str(answer.json()["code"])

    async def _watch(self, location: str, headers: dict[str, str]) -> str:
        try:
            async with websockets.connect(f"ws://{location}", additional_headers=headers, proxy=None):
                return ""
        except websockets.InvalidStatus as refused:
            return str(json.loads(bytes(refused.response.body or b""))["code"])


@asynccontextmanager
async def open_rest(parts: ServerParts) -> AsyncIterator[ApiClient]:
    context = RestContext(parts.service, parts.counters, SystemClock(), ids.new_id)
    server = RestServer(context, parts.admission)
    try:
        yield RestClient(await server.open("127.0.0.1", 0, parts.tls))
    finally:
        await server.close(0)


# ---------------------------------------------------------------- gRPC


class GrpcClient:
    def __init__(self, address: tuple[str, int], channel: grpc.aio.Channel) -> None:
        self.address = address
        self._stub: Any = TaskQueueStub(channel)  # type: ignore[no-untyped-call]
        self._stubs = (self._stub, SchedulesStub(channel), WorkflowsStub(channel))

    async def send(self, request_type: RequestType, token: str | None) -> str:
        metadata = () if token is None else (("authorization", f"Bearer {token}"),)
        method, message = SAMPLES[request_type].grpc
        try:
            if method == "Work":
                return await self._work(message, metadata)
            (stub,) = (stub for stub in self._stubs if hasattr(stub, method))
            await getattr(stub, method)(message, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            found: dict[Any, Any] = dict(error.trailing_metadata() or ())
            return str(found["tq-code"])
        return ""

    async def _work(self, message: pb.WorkRequest, metadata: tuple[tuple[str, str], ...]) -> str:
        stream = self._stub.Work(metadata=metadata)
        await stream.write(message)
        async for response in stream:
            for answer in response.answers:
                stream.cancel()
                return str(answer.error.code)
        raise AssertionError("the stream ended without an answer")


@asynccontextmanager
async def open_grpc(parts: ServerParts) -> AsyncIterator[ApiClient]:
    server = GrpcServer(parts.service, parts.admission, parts.counters)
    host, port = await server.open("127.0.0.1", 0, parts.tls)
    try:
        async with grpc.aio.insecure_channel(f"{host}:{port}") as channel:
            yield GrpcClient((host, port), channel)
    finally:
        await server.close(0)


APIS = {
    "tcp": Api(open_tcp, frozenset(SAMPLES)),
    "rest": Api(open_rest, frozenset(cls for cls, sample in SAMPLES.items() if sample.rest)),
    "grpc": Api(open_grpc, frozenset(cls for cls, sample in SAMPLES.items() if sample.grpc)),
}
