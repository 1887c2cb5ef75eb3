"""One interface to every API: send a request with a key and get the error code.

Add a new API to APIS, with the requests that it does not offer.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, NamedTuple, Protocol

import grpc
import httpx
import websockets

from tests.integration.broker.api.serving import ProtocolClient
from tests.integration.broker.auth.samples import SAMPLES, TASK_ID
from tq import ids
from tq.broker.admission.limits import Admission, Limits
from tq.broker.api.grpc.server import GrpcServer
from tq.broker.api.rest.app import RestContext
from tq.broker.api.rest.server import RestServer
from tq.broker.api.tcp.server import TcpServer
from tq.broker.auth.permissions import Access
from tq.broker.auth.rate_limit import RateLimiter
from tq.broker.auth.tls import TlsContext
from tq.broker.backend import Capabilities, Peer, ReplyCallback
from tq.broker.events import EventBus
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Service
from tq.clock import SystemClock
from tq.errors import Unsupported
from tq.messages import (
    AddNode,
    AwaitStep,
    Backup,
    Cancel,
    CancelMany,
    Claim,
    DeclareSchedules,
    DeleteSchedule,
    Deregister,
    DrainWorker,
    Extend,
    ForgetMany,
    GetCluster,
    GetHealth,
    GetSeries,
    GetStats,
    GetTask,
    GetTimings,
    GetWorkflow,
    GroupDeadLetters,
    Heartbeat,
    Import,
    KvDelete,
    KvGet,
    KvPut,
    KvUnwatch,
    KvWatch,
    ListFailures,
    ListLimits,
    ListQueues,
    ListSchedules,
    ListSteps,
    ListTasks,
    ListWorkers,
    LoadSteps,
    PauseQueue,
    PauseSchedule,
    Ping,
    Prefetch,
    Publish,
    Purge,
    Register,
    RemoveNode,
    Request,
    ResumeQueue,
    Retry,
    RetryMany,
    SaveStep,
    SearchTasks,
    SetCapacity,
    SetLimit,
    SetSchedule,
    Settle,
    Signal,
    Submit,
    SubmitWorkflow,
    Subscribe,
    TransferLeadership,
    TriggerSchedule,
    Unsubscribe,
    UpdateTask,
    Watch,
)
from tq.proto import schedules_pb2, workflows_pb2
from tq.proto import taskqueue_pb2 as pb
from tq.proto.schedules_pb2_grpc import SchedulesStub
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub
from tq.proto.workflows_pb2_grpc import WorkflowsStub
from tq.protocol.events import CloseReceived, Welcomed

RequestType = type[Request]
TASK = ids.to_text(TASK_ID)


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
    observer: RequestCounters
    feed: EventBus
    tls: TlsContext | None = None


def server_parts(
    access: Access, recorder: Recorder, tls: TlsContext | None = None, rates: RateLimiter | None = None
) -> ServerParts:
    def never(error: BaseException) -> None:
        raise AssertionError("the broker would stop") from error

    admission, observer = Admission(Limits()), RequestCounters()
    service = Service(recorder, access, admission, observer, never, rates)
    return ServerParts(service, admission, observer, EventBus(100), tls)


class ApiClient(Protocol):
    """A client of a running server."""

    address: tuple[str, int]

    async def send(self, request_type: RequestType, token: str | None) -> str:
        """Return the error code, or an empty string on success. A `token` of None sends no key."""
        ...


class Api(NamedTuple):
    """`open` runs the server and yields a client. `lacks` holds the requests that the API does not offer."""

    open: Callable[[ServerParts], AbstractAsyncContextManager[ApiClient]]
    lacks: frozenset[RequestType]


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
            return str(getattr(await peer.ask(SAMPLES[request_type]), "code", ""))
        finally:
            await peer.hang_up()


@asynccontextmanager
async def open_tcp(parts: ServerParts) -> AsyncIterator[ApiClient]:
    server = TcpServer(parts.service, parts.admission, parts.observer, SystemClock(), node_id="n")
    try:
        yield TcpClient(await server.open("127.0.0.1", 0, parts.tls.context if parts.tls else None))
    finally:
        await server.abort()


# ---------------------------------------------------------------- REST

CALLS: dict[RequestType, tuple[str, str, object]] = {
    Submit: ("POST", "/tasks", {"task_type": "t"}),
    Retry: ("POST", f"/tasks/{TASK}/retry", None),
    GetTask: ("GET", f"/tasks/{TASK}", None),
    ListTasks: ("GET", "/tasks", None),
    UpdateTask: ("PATCH", f"/tasks/{TASK}", {"run_now": True}),
    Cancel: ("DELETE", f"/tasks/{TASK}", None),
    GetStats: ("GET", "/stats", None),
    GetSeries: ("GET", "/series", None),
    ListQueues: ("GET", "/queues", None),
    ListFailures: ("GET", "/failures", None),
    SearchTasks: ("GET", "/search", None),
    GetTimings: ("GET", "/timings", None),
    GroupDeadLetters: ("GET", "/dead-letters", None),
    CancelMany: ("POST", "/tasks/bulk/cancel", {"task_ids": [TASK]}),
    RetryMany: ("POST", "/tasks/bulk/retry", {"task_ids": [TASK]}),
    ForgetMany: ("POST", "/tasks/bulk/delete", {"task_ids": [TASK]}),
    DrainWorker: ("POST", "/workers/w/drain", None),
    SetSchedule: ("PUT", "/schedules/s", {"task": {"task_type": "t"}, "cron": "@daily"}),
    ListSchedules: ("GET", "/schedules", None),
    PauseSchedule: ("POST", "/schedules/s/pause", None),
    TriggerSchedule: ("POST", "/schedules/s/trigger", None),
    DeleteSchedule: ("DELETE", "/schedules/s", None),
    SubmitWorkflow: ("POST", "/workflows", {"group": []}),
    GetWorkflow: ("GET", f"/workflows/{TASK}", None),
    ListSteps: ("GET", f"/tasks/{TASK}/steps", None),
    Signal: ("POST", f"/tasks/{TASK}/signals", {"name": "s"}),
    ListWorkers: ("GET", "/workers", None),
    GetCluster: ("GET", "/cluster", None),
    GetHealth: ("GET", "/health", None),
    AddNode: ("POST", "/cluster/nodes", {"node_id": "n2", "address": "h:7379"}),
    RemoveNode: ("DELETE", "/cluster/nodes/n2", None),
    TransferLeadership: ("POST", "/cluster/transfer", None),
    Purge: ("POST", "/tasks/purge", {"status": "completed"}),
    PauseQueue: ("POST", "/queues/mail/pause", {"reason": "test"}),
    ResumeQueue: ("POST", "/queues/mail/resume", None),
    ListLimits: ("GET", "/limits", None),
    SetLimit: ("DELETE", "/limits/queue/mail", None),
}
"""Method, path under /api/v1 and body for each request type."""


class RestClient:
    def __init__(self, address: tuple[str, int]) -> None:
        self.address = address
        self._at = f"{address[0]}:{address[1]}"

    async def send(self, request_type: RequestType, token: str | None) -> str:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        if request_type is Watch:
            return await self._watch(headers)
        if request_type is Ping:
            method, path, body = "GET", f"http://{self._at}/livez", None
        else:
            method, below, body = CALLS[request_type]
            path = f"http://{self._at}/api/v1{below}"
        async with httpx.AsyncClient(headers=headers, trust_env=False, verify=False) as client:
            answer = await client.request(method, path, json=body)
        assert answer.status_code != 404, path
        return "" if answer.is_success else str(answer.json()["code"])

    async def _watch(self, headers: dict[str, str]) -> str:
        try:
            async with websockets.connect(
                f"ws://{self._at}/api/v1/events", additional_headers=headers, proxy=None
            ):
                return ""
        except websockets.InvalidStatus as refused:
            return str(json.loads(bytes(refused.response.body or b""))["code"])


@asynccontextmanager
async def open_rest(parts: ServerParts) -> AsyncIterator[ApiClient]:
    context = RestContext(parts.service, parts.observer, parts.feed, SystemClock(), ids.new_id)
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
        try:
            if request_type in WORK_PARTS:
                return await self._work(request_type, metadata)
            method, message = UNARY[request_type]
            (stub,) = (stub for stub in self._stubs if hasattr(stub, method))
            await getattr(stub, method)(message, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            found: dict[Any, Any] = dict(error.trailing_metadata() or ())
            return str(found["tq-code"])
        return ""

    async def _work(self, request_type: RequestType, metadata: tuple[tuple[str, str], ...]) -> str:
        stream = self._stub.Work(metadata=metadata)
        await stream.write(pb.WorkRequest(request_id=1, **WORK_PARTS[request_type]))
        async for response in stream:
            for answer in response.answers:
                stream.cancel()
                return str(answer.error.code)
        raise AssertionError("the stream ended without an answer")


UNARY: dict[RequestType, tuple[str, object]] = {
    Submit: ("SubmitTask", pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="t"))),
    GetTask: ("GetTaskStatus", pb.GetTaskStatusRequest(task_id=TASK)),
    Watch: ("GetTaskStatus", pb.GetTaskStatusRequest(task_id=TASK, wait_seconds=1)),
    UpdateTask: ("UpdateTask", pb.UpdateTaskRequest(task_id=TASK, run_now=True)),
    Cancel: ("CancelTask", pb.CancelTaskRequest(task_id=TASK)),
    ListTasks: ("ListTasks", pb.ListTasksRequest()),
    ListLimits: ("ListLimits", pb.ListLimitsRequest()),
    SetLimit: ("SetLimit", pb.LimitOverride(scope="queue", name="mail")),
    SetSchedule: ("SetSchedule", schedules_pb2.SetScheduleRequest(name="s", task={"task_type": "t"})),
    ListSchedules: ("ListSchedules", schedules_pb2.ListSchedulesRequest()),
    PauseSchedule: ("PauseSchedule", schedules_pb2.ScheduleName(name="s")),
    TriggerSchedule: ("TriggerSchedule", schedules_pb2.TriggerScheduleRequest(name="s")),
    DeleteSchedule: ("DeleteSchedule", schedules_pb2.ScheduleName(name="s")),
    SubmitWorkflow: ("SubmitWorkflow", workflows_pb2.SubmitWorkflowRequest(workflow={"group": {}})),
    GetWorkflow: ("GetWorkflow", workflows_pb2.GetWorkflowRequest(task_id=TASK)),
    ListSteps: ("ListSteps", workflows_pb2.ListStepsRequest(task_id=TASK)),
    Signal: ("SendSignal", workflows_pb2.SendSignalRequest(task_id=TASK, name="s")),
    GetStats: ("GetStats", pb.GetStatsRequest()),
}
WORK_PARTS: dict[RequestType, dict[str, Any]] = {
    Register: {
        "register": pb.Register(
            session_id=TASK, worker_id="w", queues=["default"], task_types=["t"], capacity=1
        )
    },
    Heartbeat: {"heartbeat": pb.Heartbeat()},
    SetCapacity: {"capacity": 1},
    Settle: {"settlements": [pb.Settlement(task_id=TASK, token=1)]},
    Extend: {"extensions": [pb.Extension(task_id=TASK, token=1, seconds=1)]},
    Deregister: {"deregister": True},
}


@asynccontextmanager
async def open_grpc(parts: ServerParts) -> AsyncIterator[ApiClient]:
    server = GrpcServer(parts.service, parts.admission, parts.observer, parts.feed)
    host, port = await server.open("127.0.0.1", 0, parts.tls)
    try:
        async with grpc.aio.insecure_channel(f"{host}:{port}") as channel:
            yield GrpcClient((host, port), channel)
    finally:
        await server.close(0)


TCP_ONLY = frozenset(
    {KvPut, KvGet, KvDelete, KvWatch, KvUnwatch, Publish, Subscribe, Unsubscribe, DeclareSchedules}
    | {SaveStep, AwaitStep, LoadSteps}
)

APIS = {
    "tcp": Api(open_tcp, frozenset()),
    "rest": Api(
        open_rest,
        # Worker requests, backups and imports are not exposed over REST.
        TCP_ONLY
        | frozenset(
            {Register, Heartbeat, SetCapacity, Prefetch, Claim, Settle, Extend, Deregister, Backup, Import}
        ),
    ),
    "grpc": Api(
        open_grpc,
        # The Work stream's credit replaces Claim, and the standard health service needs no key.
        TCP_ONLY
        | frozenset(
            {
                Retry,
                Purge,
                PauseQueue,
                ResumeQueue,
                Backup,
                ListWorkers,
                GetCluster,
                GetHealth,
                Claim,
                Prefetch,
                Ping,
                AddNode,
                RemoveNode,
                TransferLeadership,
                DrainWorker,
                GetSeries,
                ListQueues,
                ListFailures,
                SearchTasks,
                GetTimings,
                GroupDeadLetters,
                CancelMany,
                RetryMany,
                ForgetMany,
                Import,
            }
        ),
    ),
}
