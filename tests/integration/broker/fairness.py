"""An in-process broker with a loud and a quiet namespace, and the check that the quiet one is served."""

import asyncio
import json
import random
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import grpc
import httpx
import msgpack

from tests.integration.broker.api.serving import ProtocolClient
from tests.integration.broker.engine.harness import spec
from tests.support.samples import SAMPLES
from tests.support.waiting import DEADLINE_S
from tq import messages as m
from tq.broker import node as node_module
from tq.broker.lifecycle import Fatal
from tq.clock import SystemClock
from tq.config import load_broker
from tq.errors import TqError
from tq.model.ids import new_id, to_text
from tq.model.limits import HEARTBEAT_MS_MAX
from tq.model.task import COMPLETED
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub
from tq.protocol.events import Welcomed

QUOTA = 20
"""Waiting tasks in each namespace."""
NEVER_MS = 10 * DEADLINE_S * 1000
_DATA_FIELDS = ("payload", "value", "result")


def noise(size):
    """A msgpack value that the store cannot compress."""
    return msgpack.packb(random.Random(size).randbytes(size))


def inflated(value, data):
    """Return the request with this data in every field that carries the application's."""
    if not isinstance(value, tuple):
        return value
    if not hasattr(value, "_fields"):
        return tuple(inflated(each, data) for each in value)
    filled = dict.fromkeys(_DATA_FIELDS, data) | {"values": (data,)}
    return type(value)(*(filled.get(name) or inflated(each, data) for name, each in value._asdict().items()))


class Peer(ProtocolClient):
    async def call(self, request):
        reply = await self.ask(request)
        if isinstance(reply, TqError):
            raise reply
        return reply

    async def delivered(self, count):
        tasks = []
        while len(tasks) < count:
            tasks += getattr(await self.next_push(), "tasks", ())
        return tasks

    async def lease(self, count, task_type="held"):
        """Become a worker that holds this many tasks and takes no more."""
        await self.call(registration(task_type, count))
        for _ in range(count):
            await self.call(m.Submit((spec(task_type, max_retries=9),)))
        tasks = await self.delivered(count)
        await self.call(m.SetCapacity(0))
        return tasks


def registration(task_type, capacity, queue="default"):
    return m.Register(new_id(), "w", (queue,), (task_type,), capacity, (), HEARTBEAT_MS_MAX)


class SharedBroker:
    """loud: the flooding namespace's connection, which holds the lease in `state`."""

    def __init__(self, node, addresses, stack):
        self.node, self.addresses, self._stack = node, addresses, stack
        self.kept = []
        self.result = b"ok"
        self._loud_sockets = []

    async def connect(self, api):
        host, port = self.addresses[api].split(":")
        reader, writer = await asyncio.open_connection(host, int(port), limit=256 * 1024)
        self._stack.callback(lambda: writer.transport.abort())  # it keeps the writer alive
        return reader, writer

    async def dial(self, namespace, role="client"):
        """Raises ConnectionError if the broker refuses."""
        peer = Peer(*await self.connect("tcp"))
        if namespace == "loud":
            self._loud_sockets.append(peer.writer)
        peer.core.start_hello(role, namespace=namespace)
        peer.flush()
        await peer.next(Welcomed)
        return peer

    async def send_http(self, request_line, headers="", body=b"", namespace="loud"):
        """Send a request on a new connection, and return its reader."""
        reader, writer = await self.connect("rest")
        self._loud_sockets.append(writer)
        method, path = request_line.split()
        writer.write(
            f"{method} /ns/{namespace}/api/v1{path} HTTP/1.1\r\nHost: tq\r\n{headers}\r\n".encode() + body
        )
        return reader

    def http(self):
        return httpx.AsyncClient(
            base_url=f"http://{self.addresses['rest']}", timeout=DEADLINE_S, verify=False
        )

    async def renew_loud(self, **settings):
        """Start the loud namespace afresh, with the state that the samples of `tests.support` expect."""
        while self._loud_sockets:
            self._loud_sockets.pop().transport.abort()
        await self.admin.ask(m.DeleteNamespace("loud"))
        await self.admin.call(m.CreateNamespace("loud", m.NamespaceSettings(QUOTA, **settings)))
        loud = self.loud = await self.dial("loud", "worker")
        state = self.state = SimpleNamespace(session=new_id(), revoked=(new_id(), 1))
        cancelled, running, waiting = spec("idle"), spec(), spec("idle")
        await loud.call(m.Submit((cancelled, running, waiting)))
        await loud.call(m.Cancel(cancelled.task_id))
        await loud.call(registration("echo", 1)._replace(session_id=state.session, reports_stacks=True))
        state.lease = (await loud.delivered(1))[0][:2]
        state.cancelled, state.waiting = cancelled.task_id, waiting.task_id
        await loud.call(m.SetSchedule(m.ScheduleSpec("daily", spec("idle"), "@daily")))

    def sample(self, request_type, **fields):
        self.state.new = spec("idle")._replace(**fields)
        return SAMPLES[request_type].for_engine(self.state)

    async def check_quiet(self, task_type="work"):
        """The quiet namespace connects, fills its quota over every API, and gets its results and metrics."""
        client, payload = await self.dial("quiet", "worker"), self.result
        tasks = [spec(task_type, queue="orders") for _ in range(QUOTA - 2)]
        await client.call(m.Submit((tasks[0]._replace(payload=payload), *tasks[1:])))
        metadata = [("tq-namespace", "quiet")]
        submit = pb.SubmitTaskRequest(task=pb.TaskSpec(task_type=task_type, queue="orders"))
        await self.grpc.SubmitTask(submit, metadata=metadata, timeout=DEADLINE_S)
        async with self.http() as http:
            body = {"task_type": task_type, "queue": "orders", "payload_json": "x" * (len(payload) - 2)}
            response = await http.post("/ns/quiet/api/v1/tasks", json=body)
            assert response.status_code == 201, response.text

            await client.call(registration(task_type, QUOTA, "orders"))
            first, *others = await client.delivered(QUOTA)
            await client.call(m.SaveStep(m.StepRef(*first[:2], "step")))
            results = [
                m.SettleItem(*first[:2], result=payload),
                *(m.SettleItem(*each[:2]) for each in others),
            ]
            await client.call(m.Settle(tuple(results)))
            await client.call(m.Deregister())
            self.kept.append(first.task_id)

            for task_id in (self.kept[0], self.kept[-1]):
                assert (await client.call(m.GetTask(task_id))).result == payload
            assert (await client.call(m.ListTasks(COMPLETED, limit=1))).total == QUOTA * len(self.kept)
            task = await http.get(f"/ns/quiet/api/v1/tasks/{to_text(first.task_id)}?wait=1")
            assert task.json()["status"] == "completed"
            read = pb.GetTaskStatusRequest(task_id=to_text(first.task_id), wait_seconds=1)
            assert (await self.grpc.GetTaskStatus(read, metadata=metadata)).result == payload
        await client.hang_up()
        await self.check_monitoring()

    async def check_monitoring(self):
        for path, text in [
            ("/ns/quiet/metrics", 'queue="orders"'),
            ("/metrics", "tq_"),
            ("/health", "status"),
        ]:
            async with self.http() as http:
                response = await http.get(path)
            assert text in response.text, response.text


@asynccontextmanager
async def shared_broker(path, monkeypatch, config=None, **limits):
    """limits: fields of `Limits`. No client is disconnected for being slow, which would end a flood."""
    limits_of, file = node_module.limits_of, path / "tq.yaml"
    limits |= {"unread_ms": NEVER_MS, "handshake_ms": NEVER_MS}
    monkeypatch.setattr(node_module, "limits_of", lambda config: replace(limits_of(config), **limits))
    monkeypatch.setattr("tq.broker.output.budget.CONGESTED_UNREAD_MS", NEVER_MS)
    config = {"persistence": {}} | (config or {})
    file.write_text(json.dumps(config | {"persistence": {"durability": "relaxed", **config["persistence"]}}))
    flags = {
        "host": "127.0.0.1",
        "data-dir": str(path / "data"),
        "port": "0",
        "rest-port": "0",
        "grpc-port": "0",
    }
    exits = []
    node = node_module.Node(load_broker(str(file), {}, flags), SystemClock(), Fatal(exits.append), tls=None)
    async with AsyncExitStack() as stack:
        broker, hurry = SharedBroker(node, await node.start(), stack), asyncio.Event()
        hurry.set()
        stack.push_async_callback(node.stop, hurry)
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(broker.addresses["grpc"]))
        broker.grpc, broker.admin = TaskQueueStub(channel), await broker.dial("default")
        await broker.admin.call(m.CreateNamespace("quiet", m.NamespaceSettings(QUOTA)))
        yield broker
    assert not exits
