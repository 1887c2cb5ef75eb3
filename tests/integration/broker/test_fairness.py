"""One namespace floods each shared resource in the manual's table, and a quiet one is still served.

A flood is an async generator, which yields whenever the resource is as full as it can make it.
"""

import asyncio
import json
import re
import shutil
from contextlib import suppress

import grpc
import msgpack
import pytest

from tests.integration.broker.engine.harness import spec
from tests.integration.broker.fairness import NEVER_MS, QUOTA, inflated, noise, registration, shared_broker
from tests.support.logged import logged
from tests.support.paths import ROOT
from tests.support.waiting import async_wait_until
from tq import messages as m
from tq.broker.api.rest import stream_values
from tq.broker.metrics.samples import LABELS_MAX
from tq.broker.storage.rocks import RocksStore
from tq.errors import BadRequest, QueueFull
from tq.messages.workflows import GROUP
from tq.model.ids import new_id, to_text
from tq.model.task import Cause
from tq.proto import taskqueue_pb2 as pb
from tq.protocol.operations import OPERATIONS, Idempotency, Permission, Resource, Scope

KIB, MIB = 1024, 1024 * 1024
PORT_MAX = 48
LOUD = [("tq-namespace", "loud")]
EVENT_SOURCE = "Accept: text/event-stream\r\n"
FLOODS = {}


@pytest.fixture
def loop_kind():
    return "grpc"


def floods(resource, config=None, *, patches=None, **limits):
    def add(flood):
        FLOODS[resource] = flood, config, patches or {}, limits
        return flood

    return add


def operations(predicate):
    """Those that a key which is bound to one namespace may send."""
    return [op.request for op in OPERATIONS.values() if op.scope is Scope.NAMESPACE and predicate(op)]


def using(resource):
    return operations(lambda op: op.uses & resource)


def test_the_design_note_lists_exactly_the_resources_that_are_flooded():
    section = (
        (ROOT / "tq/broker/engine/DESIGN.md").read_text().split("| Shared resource |")[1].split("\n\n")[0]
    )
    assert re.findall(r"^\| ([^|]+) \|", section, re.MULTILINE) == list(FLOODS)


# ---------------------------------------------------------------- tasks


def group_for(task, size):
    root = m.WorkflowNode(spec("tq.group", b"", queue="tq.workflows"), GROUP)
    nodes = (root, *(m.WorkflowNode(spec("idle"), parent_id=root.task.task_id) for _ in range(size)))
    return m.SubmitWorkflow(root.task.task_id, nodes, 0, len(nodes), m.StepRef(*task[:2], "step"))


async def fail(worker, tasks, cause):
    await worker.call(m.Settle(tuple(m.SettleItem(*task[:2], cause, delay_ms=NEVER_MS) for task in tasks)))


async def compensate(worker, tasks):
    for task in tasks:
        await worker.call(group_for(task, QUOTA // 2)._replace(is_compensation=True))
    await worker.call(m.Settle(tuple(m.SettleItem(*task[:2], Cause.FATAL) for task in tasks)))


async def call_children(worker, tasks):
    for task in tasks:
        await worker.ask(group_for(task, QUOTA // 2))


BEYOND_THE_QUOTA = {
    "compensations": compensate,
    "calls": call_children,
    "automatic retries": lambda worker, tasks: fail(worker, tasks, Cause.ERROR),
    "snoozes": lambda worker, tasks: fail(worker, tasks, Cause.SNOOZED),
    "a worker that leaves": lambda worker, tasks: worker.call(m.Deregister()),
}
"""The ways in which running tasks add waiting ones, which the broker cannot refuse."""


async def until_loud_has(broker, waiting, what):
    async def has_them():
        listed = (await broker.admin.call(m.ListNamespaces())).namespaces
        return next(each.waiting for each in listed if each.name == "loud") >= waiting

    await async_wait_until(has_them, what=what)


@floods("Waiting tasks", {"broker": {"queue_depth_threshold": 2 * QUOTA}})
async def waiting_tasks(broker, monkeypatch):
    for request_type in using(Resource.TASKS):
        await broker.renew_loud()
        await broker.loud.call(m.Submit(tuple(spec("idle") for _ in range(QUOTA - 1))))
        assert isinstance(await broker.loud.ask(broker.sample(request_type)), QueueFull)
        yield
    await broker.renew_loud()
    await broker.loud.call(m.Submit(tuple(spec("idle") for _ in range(QUOTA - 2))))
    await broker.loud.call(m.SetSchedule(m.ScheduleSpec("often", spec("idle"), every_ms=1_000)))
    await until_loud_has(broker, QUOTA, "scheduled runs")
    yield
    for name, source in BEYOND_THE_QUOTA.items():
        await broker.renew_loud()
        worker = await broker.dial("loud", "worker")
        await source(worker, await worker.lease(QUOTA + 5))
        await until_loud_has(broker, QUOTA + 1, name)
        yield


@floods("Scheduled tasks", {"broker": {"max_scheduled_tasks": QUOTA + 1}})
async def scheduled_tasks(broker, monkeypatch):
    await broker.renew_loud()
    worker = await broker.dial("loud", "worker")
    await fail(worker, await worker.lease(QUOTA + 5), Cause.SNOOZED)
    yield
    await (await broker.dial("quiet")).call(m.Submit((spec(delay_ms=NEVER_MS),)))


@floods(
    "Pairs of queue and task type",
    patches={
        "machine.handlers.submit.QUEUE_TYPES_MAX": 10,
        "engine.commit.applier.QUEUE_TYPES_ELSEWHERE_MAX": 5,
    },
)
async def queue_types(broker, monkeypatch):
    await broker.renew_loud()
    with pytest.raises(BadRequest, match="pairs of queue and task type"):
        for number in range(10):
            await broker.loud.call(broker.sample(m.Submit, task_type=f"type{number}"))
    yield
    await broker.check_quiet("new")


# ---------------------------------------------------------------- disk


@floods(
    "History",
    {"persistence": {"max_history_bytes": MIB}},
    patches={"engine.namespace_backend.RETENTION_INTERVAL_SECONDS": 0.02},
)
async def history(broker, monkeypatch):
    estimate, estimates = RocksStore.history_bytes, []

    def flush_and_estimate(store, *counts):
        for family in store._families.values():
            family.flush()
        estimates.append(estimate(store, *counts))
        return estimates[-1]

    async def retention_passes():
        before = len(estimates)
        await async_wait_until(lambda: len(estimates) > before + 6)

    monkeypatch.setattr(RocksStore, "history_bytes", flush_and_estimate)
    await broker.renew_loud()
    with logged() as log:
        await broker.loud.call(m.Submit(tuple(spec("idle", noise(MIB + n)) for n in range(10))))
        await retention_passes()
        yield
        await async_wait_until(lambda: log.lines("history_limit_exceeded"))
    assert [line["namespace"] for line in log.lines("history_limit_exceeded")] == ["loud"]
    for peer, where in [(broker.loud, "this namespace"), (broker.admin, "another namespace")]:
        assert f"cannot delete keeps {where}" in " ".join((await peer.call(m.GetHealth())).problems)
    for request_type in using(Resource.NEW_DATA | Resource.RESERVE):
        await broker.loud.ask(inflated(broker.sample(request_type), noise(MIB // 2)))
    await retention_passes()
    yield


@floods(
    "Disk space",
    {"persistence": {"disk_reserve_bytes": 100 * MIB}},
    patches={"engine.limits.lease_limit.FIRST_RESULT_BYTES": KIB},
)
async def disk_space(broker, monkeypatch):
    volume, free_bytes = shutil.disk_usage(ROOT), 1_000 * MIB
    monkeypatch.setattr(shutil, "disk_usage", lambda _: volume._replace(free=free_bytes))
    await broker.renew_loud()
    await async_wait_until(lambda: broker.node._disk.free_bytes == free_bytes)
    client = await broker.dial("loud")
    await client.call(inflated(broker.sample(m.Submit), noise(MIB)))
    free_bytes = 99 * MIB
    await async_wait_until(lambda: broker.node._disk.is_full)
    for request_type in using(Resource.NEW_DATA):
        refusal = await client.ask(inflated(broker.sample(request_type), noise(100 * KIB)))
        assert "disk_reserve_bytes" in refusal.text
    yield


# ---------------------------------------------------------------- connections


@floods("TCP connections", connections_max=PORT_MAX)
async def tcp_connections(broker, monkeypatch):
    for quota in (5, 0):
        await broker.renew_loud(max_connections=quota)
        refused = 0
        for _ in range(PORT_MAX + 2):
            try:
                await broker.dial("loud")
            except ConnectionError:
                refused += 1
        assert refused > 2
        yield


def http_waits(task):
    """The requests that keep a REST connection, by the operation that they wait in."""
    upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    json_body, ask = "Content-Type: application/json\r\n", b'{"name": "n", "key": "k", "timeout": 300}'
    return {
        m.GetTask: (f"GET /tasks/{task}?wait=300", ""),
        m.ReadStream: (f"GET /tasks/{task}/stream", ""),
        m.ReadPublished: (f"GET /tasks/{task}/published/stage?wait=300", ""),
        m.ReadAnswer: (f"POST /tasks/{task}/ask", f"{json_body}Content-Length: {len(ask)}\r\n", ask),
        m.Watch: ("GET /events", f"{upgrade}Sec-WebSocket-Key: {'A' * 22}==\r\n"),
        m.Submit: ("POST /tasks", "Content-Type: application/json\r\nContent-Length: 99\r\n"),
    }


async def status_of_any(readers, wanted):
    """Wait until one of the connections gets this status."""
    lines = [asyncio.ensure_future(reader.readline()) for reader in readers]
    try:
        for line in asyncio.as_completed(lines):
            with suppress(ConnectionError):
                if wanted in await line:
                    return
        pytest.fail(f"no response had the status {wanted}")
    finally:
        for line in lines:
            line.cancel()


@floods("REST connections", connections_max=PORT_MAX, patches={"api.rest.server.EVICTABLE_MS": NEVER_MS})
async def rest_connections(broker, monkeypatch):
    long_polls = operations(lambda op: op.long_poll and op.permission is not Permission.WORK_TASKS)
    long_polls = [each for each in long_polls if each is not m.GetProfile]  # PROFILES_MAX bounds these
    for request_type, quota in [(each, 5) for each in long_polls] + [(each, 0) for each in http_waits("")]:
        await broker.renew_loud(max_connections=quota)
        request = http_waits(to_text(broker.state.waiting))[request_type]
        await status_of_any([await broker.send_http(*request) for _ in range(PORT_MAX + 5)], b"503")
        yield


async def wait_over_grpc(broker, calls):
    """Start this many long polls, and return the first refusal."""
    request = pb.GetTaskStatusRequest(task_id=to_text(broker.state.waiting), wait_seconds=300)
    waits = [asyncio.ensure_future(broker.grpc.GetTaskStatus(request, metadata=LOUD)) for _ in range(calls)]
    for wait in waits:
        wait.add_done_callback(lambda done: done.cancelled() or done.exception())
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await next(asyncio.as_completed(waits))
    return refusal.value.details()


@floods("gRPC calls", patches={"api.grpc.server.CALLS_MAX": PORT_MAX})
async def grpc_calls(broker, monkeypatch):
    for quota, limit in [(5, "5 connections"), (0, f"{PORT_MAX} concurrent calls")]:
        await broker.renew_loud(max_connections=quota)
        assert limit in await wait_over_grpc(broker, (quota or PORT_MAX) + 5)
        yield


# ---------------------------------------------------------------- memory


@floods(
    "Requests in flight",
    patches={"engine.handlers.stacks.STACK_WAIT_MS": NEVER_MS},
    bytes_in_flight_total_max=4 * KIB,
)
async def requests_in_flight(broker, monkeypatch):
    await broker.renew_loud()
    assert "memory limit" in await wait_over_grpc(broker, 200)
    for _ in range(200):
        broker.loud.send(broker.sample(m.GetStack))
    await async_wait_until(lambda: broker.node._tcp.is_full)
    yield


@floods("Partial uploads", bytes_unfinished_total_max=MIB, body_bytes_total_max=MIB)
async def partial_uploads(broker, monkeypatch):
    await broker.renew_loud()
    headers, readers = "Content-Type: application/json\r\nContent-Length: 999999\r\n", []
    for _ in range(40):
        readers.append(await broker.send_http("POST /tasks", headers, bytes(32 * KIB)))
        peer = await broker.dial("loud")
        peer.core.send_request(m.Submit((spec(payload=bytes(MIB)),)))
        peer.writer.write(peer.core.data_to_send()[: 32 * KIB])
    await status_of_any(readers, b"503")
    await async_wait_until(lambda: broker.node._tcp.counters.connections_closed["unfinished"])
    yield


@floods("Unread output", reply_bytes_total_max=2 * MIB)
async def unread_output(broker, monkeypatch):
    await broker.renew_loud()
    for request_type in (m.KvPut, m.SaveStep, m.Emit):
        await broker.loud.call(inflated(broker.sample(request_type), noise(200 * KIB)))
    while True:
        peer = await broker.dial("loud")
        peer.stop_reading()
        for request_type in [m.KvGet] * 50 + using(Resource.LARGE_REPLY):
            peer.send(broker.sample(request_type))
        await broker.admin.call(m.Ping())
        if broker.node._output.is_congested:
            break
    yield


# ---------------------------------------------------------------- time


async def pipelined(broker, request_types):
    """Yield while many of each request are on their way."""
    for request_type in request_types:
        for _ in range(30):
            last = broker.loud.send(inflated(broker.sample(request_type), noise(KIB)))
    yield
    await broker.loud.reply_to(last)


@floods("Commits")
async def commits(broker, monkeypatch):
    await broker.renew_loud()
    async for _ in pipelined(broker, using(Resource.NEW_DATA | Resource.RESERVE | Resource.UPKEEP)):
        yield


@floods("Reads from disk")
async def reads(broker, monkeypatch):
    await broker.renew_loud()
    async for _ in pipelined(broker, operations(lambda op: op.idempotency is Idempotency.READ)):
        yield


@floods("Time on the event loop")
async def loop_time(broker, monkeypatch):
    await broker.renew_loud()
    value_item, converted = stream_values.value_item, []
    monkeypatch.setattr(stream_values, "value_item", lambda *item: converted.append(1) or value_item(*item))
    task_id, values = broker.state.lease[0], [[{"n": n} for n in range(count)] for count in (2_000, 8_000)]
    readers = [await broker.send_http(f"GET /tasks/{to_text(task_id)}/stream") for _ in range(30)]
    polls = [broker.loud.send(m.ReadStream(task_id, wait_ms=300_000)) for _ in range(100)]
    await broker.loud.call(m.Subscribe(("topic",)))
    await broker.loud.call(m.Emit(*broker.state.lease, 0, tuple(map(msgpack.packb, values))))
    async for _ in pipelined(broker, [*operations(lambda op: not op.uses), m.Ping]):
        yield
    for reader in readers:
        for number, value in enumerate(values, 1):
            await reader.readuntil(b"id: %d\ndata: " % number)
            assert json.loads(await reader.readline()) == value
    for poll in polls:
        assert (await broker.loud.reply_to(poll)).total == len(values)
    async with broker.http() as http:
        page = (await http.get(f"/ns/loud/api/v1/tasks/{to_text(task_id)}/emitted")).json()
    assert [item["data"] for item in page["items"]] == values
    assert len(converted) == 1, "the smaller value once, and the larger in the parser process"


@floods("The JSON parser", patches={"api.parser_process.PARTS_MAX": 2})
async def parser(broker, monkeypatch):
    await broker.renew_loud()
    monkeypatch.setattr(broker.node._listeners[0].server._context.parser._waiting, "limit", 100 * KIB)
    body = json.dumps({"task_type": "idle", "payload_json": [0] * 10_000}).encode()
    headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    for _ in range(20):
        await broker.send_http("POST /tasks", headers, body)
    yield


@floods("Metric series")
async def metric_series(broker, monkeypatch):
    await broker.admin.call(m.Submit(tuple(spec(f"type{n}", queue=f"q{n}") for n in range(LABELS_MAX))))
    await broker.check_monitoring()
    yield


@pytest.mark.parametrize("resource", FLOODS)
async def test_a_flood_does_not_hurt_a_quiet_namespace(resource, tmp_path, monkeypatch):
    flood, config, patches, limits = FLOODS[resource]
    for name, value in patches.items():
        monkeypatch.setattr(f"tq.broker.{name}", value)
    async with shared_broker(tmp_path, monkeypatch, config, **limits) as broker:
        if resource in ("Partial uploads", "Unread output"):
            broker.result = noise(300 * KIB)
        await broker.check_quiet()
        checks = 0
        async for _ in flood(broker, monkeypatch):
            await broker.check_quiet()
            checks += 1
        assert checks


# ---------------------------------------------------------------- what a client sees


async def event_source(broker, namespace, task_id):
    reader = await broker.send_http(
        f"GET /tasks/{to_text(task_id)}/stream", EVENT_SOURCE, namespace=namespace
    )
    return (await reader.read()).decode()


async def test_an_event_source_is_told_to_retry_after_any_temporary_failure(tmp_path, monkeypatch):
    async with shared_broker(tmp_path, monkeypatch) as broker:
        await broker.renew_loud(max_connections=1)
        responses = {"limit of 1 connections": await event_source(broker, "loud", broker.state.waiting)}
        async with broker.http() as http:
            path = f"/ns/quiet/api/v1/tasks/{to_text(new_id())}/stream"
            assert (await http.get(path, headers={"accept": "text/event-stream"})).status_code == 404
        broker.node._services_open[0].drain()
        responses["the broker is stopping"] = await event_source(broker, "quiet", new_id())

    for reason, response in responses.items():
        assert response.startswith("HTTP/1.1 200") and "content-type: text/event-stream" in response
        assert re.search(rf"\r\n\r\nretry: \d+000\n: .*{reason}.*\n\n$", response)


async def test_only_a_request_that_has_to_wait_counts_as_a_connection(tmp_path, monkeypatch):
    async with shared_broker(tmp_path, monkeypatch) as broker, broker.http() as http:
        await broker.renew_loud(max_connections=1)
        ended, waiting = to_text(broker.state.cancelled), to_text(broker.state.waiting)

        assert (await http.get(f"/ns/loud/api/v1/tasks/{ended}?wait=60")).status_code == 200
        await broker.grpc.GetTaskStatus(
            pb.GetTaskStatusRequest(task_id=ended, wait_seconds=60), metadata=LOUD
        )
        for query in ("wait=60", "wait=60&consistency=local"):
            refusal = await http.get(f"/ns/loud/api/v1/tasks/{waiting}?{query}")
            assert "'loud' has reached its limit of 1 connections" in refusal.json()["error"]


async def test_a_full_port_serves_metrics_and_keeps_an_event_source(tmp_path, monkeypatch):
    monkeypatch.setattr("tq.broker.api.rest.server.EVICTABLE_MS", NEVER_MS)
    limits = {"connections_max": 3, "refusals_max": 2, "linger_ms": NEVER_MS}
    async with shared_broker(tmp_path, monkeypatch, **limits) as broker:
        await broker.admin.call(m.DeleteNamespace("quiet"))
        for status in [b"200"] * 3 + [b"503"] * 5:
            assert status in await (await broker.send_http("GET /stats", namespace="default")).readline()

        response = await event_source(broker, "default", new_id())
        async with broker.http() as http:
            assert (await http.get("/metrics")).status_code == 200

    assert re.match(r"HTTP/1.1 200 .*retry: 5000\n: .*broker.max_connections", response, re.DOTALL)


async def test_a_served_queue_has_metrics_without_any_task(tmp_path, monkeypatch):
    async with shared_broker(tmp_path, monkeypatch) as broker, broker.http() as http:
        await (await broker.dial("quiet", "worker")).call(registration("work", 1, "idle"))

        page = (await http.get("/ns/quiet/metrics")).text

    assert len(re.findall(r'^tq_\w+\{[^}]*queue="idle"[^}]*\} 0.0$', page, re.MULTILINE)) == 4
