"""A gRPC server on an in-memory native backend, and clients built only from the .proto files."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast
from uuid import uuid4

import grpc
from google.protobuf.message import Message

from tests.integration.broker.api.grpc.raw import RawClient
from tests.integration.broker.engine.harness import Engine
from tests.support.waiting import DEADLINE_S
from tq.broker.admission.limits import Admission, Limits
from tq.broker.api.grpc.server import GrpcServer
from tq.broker.auth.permissions import Access, AuthCallback, OpenAccess
from tq.broker.auth.rate_limit import RateLimiter
from tq.broker.auth.tls import TlsContext
from tq.broker.backend import Backend
from tq.broker.engine.backend import EngineSettings
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.replication.memory import MemoryLog
from tq.broker.service import Service
from tq.broker.stackduck.grpc.dead_letters import DeadLetters
from tq.broker.stackduck.grpc.servicer import StackDuck
from tq.broker.stackduck.model.names import QUEUE
from tq.broker.storage.memory import MemoryStore
from tq.clock import ManualClock, SystemClock
from tq.messages import PauseQueue
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb

GRACE_MS = 50
TASK_QUEUE, STACKDUCK = "taskqueue.v1.TaskQueue", "stackduck.StackDuckService"


def methods() -> list[tuple[str, str]]:
    """(service, method) of everything in the two .proto files."""
    services = (
        pb.DESCRIPTOR.services_by_name["TaskQueue"],
        duck.DESCRIPTOR.services_by_name["StackDuckService"],
    )
    return [(service.full_name, method.name) for service in services for method in service.methods]


@dataclass
class Client:
    """Calls methods by name. `key` is sent as a bearer token and `headers` as extra metadata."""

    channel: grpc.aio.Channel
    key: str = ""
    headers: tuple[tuple[str, str], ...] = ()

    async def ask(self, request: Message, service: str = TASK_QUEUE, timeout: float = DEADLINE_S) -> Any:
        """Call the unary method for this request type. Raises AioRpcError."""
        method = request.DESCRIPTOR.name.removesuffix("Request")
        file = pb if service == TASK_QUEUE else duck
        reply = (
            file.DESCRIPTOR.services_by_name[service.rpartition(".")[2]]
            .methods_by_name[method]
            .output_type.name
        )
        call = self.channel.unary_unary(
            f"/{service}/{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=getattr(file, reply).FromString,
        )
        return await call(request, timeout=timeout, metadata=self.metadata)

    async def duck(self, request: Message) -> Any:
        return await self.ask(request, STACKDUCK)

    async def raw(self, service: str, method: str, data: bytes) -> bytes:
        """Send arbitrary bytes to a method as a unary call."""
        return cast(
            bytes,
            await self.channel.unary_unary(f"/{service}/{method}")(
                data, timeout=DEADLINE_S, metadata=self.metadata
            ),
        )

    def updates(self, task_id: str) -> Any:
        return self.channel.unary_stream(
            f"/{TASK_QUEUE}/StreamTaskUpdates",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=pb.Task.FromString,
        )(pb.StreamTaskUpdatesRequest(task_id=task_id), metadata=self.metadata)

    def consume(self, *job_types: str, worker_id: str = "w") -> Any:
        return self.channel.unary_stream(
            f"/{STACKDUCK}/ConsumeJobs",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=duck.JobMessage.FromString,
        )(duck.ConsumeJobsRequest(worker_id=worker_id, job_types=job_types), metadata=self.metadata)

    def work(self) -> Worker:
        """Open a Work stream without registering."""
        call = self.channel.stream_stream(
            f"/{TASK_QUEUE}/Work",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=pb.WorkResponse.FromString,
        )
        return Worker(call(metadata=self.metadata))

    async def worker(self, *task_types: str, capacity: int = 1, **fields: Any) -> Worker:
        """Open a Work stream and register."""
        worker = self.work()
        await worker.register(*task_types, capacity=capacity, **fields)
        return worker

    async def submit(self, **fields: Any) -> str:
        spec = pb.TaskSpec(**{"task_type": "echo", "payload": b"x"} | fields)
        return cast(str, (await self.ask(pb.SubmitTaskRequest(task=spec))).task_id)

    async def status(self, task_id: str, **fields: Any) -> pb.Task:
        return cast(pb.Task, await self.ask(pb.GetTaskStatusRequest(task_id=task_id, **fields)))

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (*self.headers, ("authorization", f"Bearer {self.key}")) if self.key else self.headers


class Worker:
    """A Work stream that buffers incoming messages by kind."""

    def __init__(self, call: Any) -> None:
        self.call = call
        self.deliveries: list[pb.Delivery] = []
        self.aborts: list[pb.Abort] = []
        self.answers: dict[int, pb.WorkAnswer] = {}
        self.draining: list[pb.Draining] = []
        self.drains: list[pb.Drain] = []
        self.session_id = str(uuid4())
        self._request_id = 0

    async def send(self, **fields: Any) -> pb.WorkAnswer:
        """Send a request and wait for its reply."""
        self._request_id += 1
        request_id = self._request_id
        await self.call.write(pb.WorkRequest(request_id=request_id, **fields))
        return await self.answer(request_id)

    async def register(self, *task_types: str, capacity: int, **fields: Any) -> pb.WorkAnswer:
        named = {"session_id": self.session_id, "worker_id": "w1"} | fields
        register = pb.Register(task_types=task_types or ("echo",), capacity=capacity, **named)
        return await self.send(register=register)

    async def settle(self, delivery: pb.Delivery, **fields: Any) -> pb.WorkAnswer:
        item = pb.Settlement(task_id=delivery.task_id, token=delivery.token, **fields)
        return await self.send(settlements=[item])

    async def answer(self, request_id: int) -> pb.WorkAnswer:
        await self.until(lambda: request_id in self.answers)
        return self.answers.pop(request_id)

    async def delivery(self) -> pb.Delivery:
        await self.until(lambda: self.deliveries)
        return self.deliveries.pop(0)

    async def abort(self) -> pb.Abort:
        await self.until(lambda: self.aborts)
        return self.aborts.pop(0)

    async def until(self, condition: Callable[[], object]) -> None:
        """Read until the condition holds. Raises EOFError when the stream ends before."""
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                message = await self.call.read()
                if message is grpc.aio.EOF:
                    raise EOFError
                self.deliveries += message.deliveries
                self.aborts += message.aborts
                self.answers |= {answer.request_id: answer for answer in message.answers}
                if message.HasField("draining"):
                    self.draining.append(message.draining)
                if message.HasField("drain"):
                    self.drains.append(message.drain)

    async def read_to_end(self) -> grpc.StatusCode:
        """The status the stream ends with."""
        with suppress(EOFError, grpc.aio.AioRpcError):
            await self.until(lambda: False)
        return cast(grpc.StatusCode, await self.call.code())


@dataclass
class Serving:
    """The running server and its dependencies. `client` has no API key."""

    server: GrpcServer
    engine: Engine
    service: Service
    counters: RequestCounters
    address: str
    client: Client
    channels: list[grpc.aio.Channel] = field(default_factory=list)
    raws: list[RawClient] = field(default_factory=list)

    def connect(
        self, key: str = "", *, options: Sequence[tuple[str, Any]] = (), ca: bytes | None = None
    ) -> Client:
        """Open a client on a new connection. With `ca`, use TLS and trust that CA."""
        own = [("grpc.use_local_subchannel_pool", 1), *options]
        if ca is None:
            channel = grpc.aio.insecure_channel(self.address, options=own)
        else:
            channel = grpc.aio.secure_channel(self.address, grpc.ssl_channel_credentials(ca), options=own)
        self.channels.append(channel)
        return Client(channel, key)

    def raw(self, *, window: int = 65_535) -> RawClient:
        self.raws.append(RawClient(self.address, window=window))
        return self.raws[-1]

    async def until_due(self, task_id: str) -> None:
        """Wait until a scheduled task becomes pending."""
        await self._until_status(task_id, {pb.TASK_STATUS_PENDING})

    async def until_settled(self, task_id: str) -> None:
        """Wait until the task is no longer leased."""
        await self._until_status(task_id, set(pb.TaskStatus.values()) - {pb.TASK_STATUS_IN_PROGRESS})

    async def _until_status(self, task_id: str, wanted: Collection[int]) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while (await self.client.status(task_id)).status not in wanted:
                await self.engine.call(PauseQueue("unused"))

    async def pass_time(self, ms: int) -> None:
        """Advance the broker's clock and append a log entry so that due timers fire."""
        self.engine.clock.advance(ms)
        await self.engine.call(PauseQueue("unused"))


class _AheadClock(SystemClock):
    def __init__(self, ms: int) -> None:
        self._ms = ms

    def now_ms(self) -> int:
        return super().now_ms() + self._ms


@asynccontextmanager
async def serving(
    *,
    limits: Limits | None = None,
    access: Access | None = None,
    rates: RateLimiter | None = None,
    tls: TlsContext | None = None,
    backend: Backend | None = None,
    idle_s: float = DEADLINE_S,
    ahead_ms: int = 0,
    has_strict_retries: bool = False,
) -> AsyncIterator[Serving]:
    """Run a server on a free port. Fails on exit if any exception went unhandled.

    backend: replaces the native backend.
    idle_s: idle timeout of StackDuck's dequeue sessions.
    ahead_ms: how far the server's clock runs ahead of its clients, which shortens their deadlines.
    """
    limits = limits or Limits()
    settings = EngineSettings(
        grace_ms=GRACE_MS, settle_by_id_queue=QUEUE, queue_depth_threshold=limits.queue_depth_max
    )
    engine = Engine(MemoryStore(), MemoryLog(), ManualClock(), settings)
    await engine.backend.start()
    admission, counters = Admission(limits), RequestCounters()
    unhandled: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    service = Service(
        backend or engine.backend,
        access or OpenAccess(),
        admission,
        counters,
        unhandled.append,
        rates,
        event_bus=engine.event_bus,
    )
    additions = (partial(StackDuck, idle_s=idle_s, has_strict_retries=has_strict_retries), DeadLetters)
    server = GrpcServer(service, admission, counters, additions=additions, clock=_AheadClock(ahead_ms))
    host, port = await server.open("127.0.0.1", 0, tls)
    api = Serving(server, engine, service, counters, f"{host}:{port}", Client(cast(Any, None)))
    api.client = api.connect()
    try:
        yield api
    finally:
        for channel in api.channels:
            await channel.close()
        for raw in api.raws:
            raw.close()
        server.stop_accepting()
        await server.close(0)
        await engine.stop()
    assert unhandled == [], unhandled
    assert engine.fatal == []


async def refused(call: Any) -> grpc.aio.AioRpcError:
    """Await a call that must fail and return its error."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error
    raise AssertionError("the call succeeded")


def trailing(error: grpc.aio.AioRpcError) -> dict[str, str]:
    return {str(name): str(value) for name, value in error.trailing_metadata() or ()}


class NoVerdict(OpenAccess):
    """Authentication that never completes."""

    is_open = False

    def authenticate(self, token: str, verdict: AuthCallback, address: str = "") -> None:
        return
