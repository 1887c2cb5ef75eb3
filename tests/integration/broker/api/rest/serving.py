"""REST servers for tests: an in-process broker, or a server over a scripted backend."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx

from tests.integration.broker.api.serving import ProtocolClient
from tests.support.samples import SAMPLES
from tests.support.waiting import DEADLINE_S
from tq.broker.admission.limits import Admission, Limits
from tq.broker.api.rest.app import RestContext
from tq.broker.api.rest.bodies import BodyReader
from tq.broker.api.rest.server import RestServer
from tq.broker.auth.permissions import Access, AuthCallback, OpenAccess, Permission, Principal, principal
from tq.broker.auth.rate_limit import RateLimiter
from tq.broker.backend import Capabilities, Peer, ReplyCallback
from tq.broker.events import EventBus
from tq.broker.lifecycle import Fatal
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.node import Node
from tq.broker.service import Service
from tq.clock import SystemClock
from tq.config import load_broker
from tq.errors import AuthenticationFailed, TqError
from tq.messages import (
    Deliver,
    Done,
    Register,
    Registered,
    Reply,
    Request,
    Settle,
    SettleItem,
)
from tq.model.ids import new_id
from tq.model.task import PENDING, Cause, TaskView
from tq.protocol.events import Welcomed

JSON = {"content-type": "application/json"}
TASKS = "/api/v1/tasks"
VIEW = TaskView(bytes(16), "t", "default", PENDING, "", 150, 1, 1, 0, 1_000, 3, 0, "")


@dataclass
class RunningBroker:
    """A whole broker in this process."""

    node: Node
    addresses: dict[str, str]
    http: httpx.AsyncClient
    dialled: list[ProtocolClient] = field(default_factory=list)

    async def submit(self, **fields: object) -> str:
        """Submit one task and return its id; the type is `t` unless given."""
        answer = await self.http.post(TASKS, json={"task_type": "t", **fields})
        assert answer.status_code == 201, answer.text
        return str(answer.json()["task_id"])

    async def dial(self, role: str = "worker") -> ProtocolClient:
        """Open a TCP protocol connection."""
        host, port = self.addresses["tcp"].split(":")
        peer = ProtocolClient(*await asyncio.open_connection(host, int(port)))
        peer.core.start_hello(role)
        peer.flush()
        await peer.next(Welcomed)
        self.dialled.append(peer)
        return peer

    async def work(self, *, settle: bool = True, result: bytes = b"done") -> Deliver:
        """Register a one-slot worker, take the next `t` task, and complete it if `settle`."""
        worker = await self.dial()
        assert isinstance(await worker.ask(Register(new_id(), "w1", ("default",), ("t",), 1)), Registered)
        delivered = await worker.next_push()
        assert isinstance(delivered, Deliver)
        if settle:
            task = delivered.tasks[0]
            await worker.ask(Settle((SettleItem(task.task_id, task.token, result=result),)))
        return delivered


@asynccontextmanager
async def running(path: Path, more: str = "") -> AsyncIterator[RunningBroker]:
    """more: further lines of the configuration file."""

    def die(code: int) -> None:
        raise AssertionError(f"the broker would have exited with {code}")

    file = path / "tq.yaml"
    file.write_text(f"api: {{rest_port: 0, grpc_port: null}}\n{more}\n")
    config = load_broker(str(file), {}, {"host": "127.0.0.1", "port": "0", "data-dir": str(path / "data")})
    node = Node(config, SystemClock(), Fatal(die), tls=None)
    addresses = await node.start()
    try:
        async with httpx.AsyncClient(
            base_url=f"http://{addresses['rest']}", timeout=DEADLINE_S, verify=False
        ) as http:
            broker = RunningBroker(node, addresses, http)
            yield broker
            for peer in broker.dialled:
                peer.writer.transport.abort()
    finally:
        await node.stop(asyncio.Event())


class ScriptedBackend:
    """Replies from `replies`, or withholds replies while `hold` is set."""

    capabilities = Capabilities()
    depth = 0

    def __init__(self) -> None:
        self.replies: dict[type[Request], Reply | TqError] = {
            cls: sample.reply for cls, sample in SAMPLES.items() if sample.reply is not None
        }
        self.held: list[tuple[Peer, ReplyCallback]] = []
        self.hold = False
        self.seen: list[Request] = []
        self.gone: list[Peer] = []
        self.peers: list[Peer] = []

    async def start(self) -> None:
        return

    async def stop(self) -> None:
        return

    def disconnected(self, peer: Peer) -> None:
        self.gone.append(peer)

    def handle(self, peer: Peer, request: Request, answer: ReplyCallback) -> None:
        self.seen.append(request)
        self.peers.append(peer)
        if self.hold:
            self.held.append((peer, answer))
        else:
            answer(self.replies[type(request)])

    def release(self) -> None:
        """Reply Done to all withheld requests."""
        held, self.held, self.hold = self.held, [], False
        for _, answer in held:
            answer(Done())


@dataclass
class ScriptedServer:
    """A REST server over a ScriptedBackend, with raw socket access."""

    server: RestServer
    backend: ScriptedBackend
    event_bus: EventBus
    parts: RestContext
    counters: RequestCounters
    host: str
    port: int
    http: httpx.AsyncClient
    dialled: list[asyncio.StreamWriter] = field(default_factory=list)

    async def dial(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(self.host, self.port)
        self.dialled.append(writer)
        return reader, writer


@asynccontextmanager
async def scripted(
    *,
    limits: Limits | None = None,
    access: Access | None = None,
    rates: RateLimiter | None = None,
    event_bus: EventBus | None = None,
    bodies: BodyReader | None = None,
    call_s_max: float = DEADLINE_S,
    check_s: float = DEADLINE_S,
) -> AsyncIterator[ScriptedServer]:
    """Fails the test if any exception reaches the event loop."""
    backend, counters = ScriptedBackend(), RequestCounters()
    admission = Admission(limits or Limits())
    defects: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: defects.append(context))
    service = Service(
        backend, access or OpenAccess(), admission, counters, defects.append, rates, event_bus=event_bus
    )
    parts = RestContext(
        service,
        counters,
        SystemClock(),
        new_id,
        lambda accept, reach: asyncio.sleep(0, ("text/plain", b"up 1\n")),
        bodies=bodies or BodyReader(),
        call_s_max=call_s_max,
        check_s=check_s,
    )
    server = RestServer(parts, admission)
    host, port = await server.open("127.0.0.1", 0)
    try:
        async with httpx.AsyncClient(
            base_url=f"http://{host}:{port}", timeout=DEADLINE_S, verify=False
        ) as http:
            api = ScriptedServer(server, backend, service.event_bus, parts, counters, host, port, http)
            yield api
    finally:
        for writer in api.dialled:
            writer.transport.abort()
        backend.release()
        await server.close(0)
    assert defects == []
    assert parts.bodies.held_bytes == 0


@dataclass
class RawResponse:
    """One response, read off a plain socket."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def code(self) -> str:
        return str(json.loads(self.body)["code"])


async def read_response(reader: asyncio.StreamReader) -> RawResponse:
    async with asyncio.timeout(DEADLINE_S):
        head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        headers = {
            name.lower(): value.strip() for name, _, value in (line.partition(":") for line in head[1:-2])
        }
        body = await reader.readexactly(int(headers.get("content-length", "0")))
    return RawResponse(int(head[0].split()[1]), headers, body)


async def read_to_end(reader: asyncio.StreamReader) -> bytes:
    """Read until the connection is closed or reset."""
    async with asyncio.timeout(DEADLINE_S):
        try:
            return await reader.read()
        except ConnectionError:
            return b""


def request_bytes(
    method: str, target: str, body: bytes = b"", *headers: str, length: int | None = None
) -> bytes:
    """Serialize a request. `length` overrides Content-Length."""
    lines = [f"{method} {target} HTTP/1.1", "Host: tq.example", *headers]
    if body or length is not None:
        lines += [
            "Content-Type: application/json",
            f"Content-Length: {len(body) if length is None else length}",
        ]
    return "\r\n".join([*lines, "", ""]).encode() + body


class Keys:
    """Each key is named after its permission."""

    is_open = False

    def __init__(self) -> None:
        self.known = {str(each): principal(str(each), (each,), namespace="*") for each in Permission}

    def authenticate(self, token: str, verdict: AuthCallback, address: str = "") -> None:
        verdict(self.known.get(token) or AuthenticationFailed())

    def is_key_valid(self, who: Principal) -> bool:
        return who.name in self.known


async def failed(broker: RunningBroker, error: str, count: int = 1) -> list[str]:
    """Create dead letters with this error."""
    ids = [await broker.submit(queue="failing") for _ in range(count)]
    worker = await broker.dial()
    assert isinstance(await worker.ask(Register(new_id(), "w1", ("failing",), ("t",), count)), Registered)
    left = count
    while left:
        push = await worker.next_push()
        assert isinstance(push, Deliver)
        items = tuple(
            SettleItem(task.task_id, task.token, int(Cause.FATAL), error=error) for task in push.tasks
        )
        await worker.ask(Settle(items))
        left -= len(items)
    return ids


async def get(broker: RunningBroker, path: str) -> Any:
    answer = await broker.http.get(f"/api/v1{path}")
    assert answer.status_code == 200, answer.text
    return answer.json()
