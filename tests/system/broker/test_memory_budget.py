"""A broker process whose memory is capped at its idle size plus twice its budget."""

import asyncio
import resource
import time

import grpc
import httpx
import psutil
import pytest

from tests.integration.broker.api.serving import ProtocolClient
from tests.integration.broker.engine.harness import spec
from tests.support.brokers import start_broker
from tq import messages as m
from tq.broker.output.budget import WAIT_S_MAX
from tq.errors import BrokerUnavailable
from tq.model.ids import new_id
from tq.protocol.events import Welcomed

MIB = 1024 * 1024
BUDGET = 128 * MIB
CLIENTS = 450
VALUE = bytes(MIB)


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    directory = tmp_path_factory.mktemp("budget")
    (directory / "tq.yaml").write_text(f"broker: {{memory_budget_bytes: {BUDGET}}}")
    with start_broker(directory, "--config", str(directory / "tq.yaml")) as process:
        found = process.wait_for_event("ready")["addresses"]
        cap = psutil.Process(process.pid).memory_info().data + 2 * BUDGET
        resource.prlimit(process.pid, resource.RLIMIT_DATA, (cap, cap))
        yield found


class CappedBroker:
    def __init__(self, addresses):
        self.addresses = addresses
        self.peers = []

    async def dial(self, *requests):
        host, port = self.addresses["tcp"].split(":")
        peer = ProtocolClient(*await asyncio.open_connection(host, int(port)))
        self.peers.append(peer)
        peer.core.start_hello("client")
        peer.flush()
        await peer.next(Welcomed)
        for request in requests:
            assert not isinstance(await peer.ask(request), Exception)
        return peer


@pytest.fixture
async def broker(addresses):
    broker = CappedBroker(addresses)
    yield broker
    for peer in broker.peers:
        peer.writer.transport.abort()


def register(queue):
    return m.Register(new_id(), "worker", (queue,), ("echo",), 1)


async def each(peers, check):
    await asyncio.gather(*map(check, peers))


async def test_large_messages_reach_every_subscriber_in_order(broker):
    subscribers = [await broker.dial(m.Subscribe(("topic",))) for _ in range(CLIENTS)]
    publisher = await broker.dial()

    for payload in (VALUE, b"next"):
        assert await publisher.ask(m.Publish("topic", payload)) == m.Published(CLIENTS)

    async def check(peer):
        assert (await peer.next_push()).payload == VALUE
        assert (await peer.next_push()).payload == b"next"

    await each(subscribers, check)


async def test_subscribers_that_do_not_read_cost_the_others_no_message(broker):
    for _ in range(100):
        (await broker.dial(m.Subscribe(("mixed",)))).stop_reading()
    reader, publisher = await broker.dial(m.Subscribe(("mixed",))), await broker.dial()

    for number in range(12):
        payload = bytes([number]) * MIB
        published = publisher.send(m.Publish("mixed", payload))
        assert (await reader.next_push()).payload == payload
        assert isinstance(await publisher.reply_to(published), m.Published)


async def test_a_large_result_reaches_every_watcher(broker):
    task = spec(queue="watched")
    worker = await broker.dial(m.Submit((task,)), register("watched"))
    watchers = [await broker.dial(m.Watch((task.task_id,))) for _ in range(CLIENTS)]
    (running,) = (await worker.next_push()).tasks

    await worker.ask(m.Settle((m.SettleItem(running.task_id, running.token, result=VALUE),)))

    async def check(peer):
        assert (await peer.next_push()).tasks[0].result == VALUE

    await each(watchers, check)


async def test_concurrent_pages_of_large_steps_all_arrive(broker):
    task = spec()
    signals = [m.Signal(task.task_id, "signal", new_id(), VALUE) for _ in range(2)]
    peer = await broker.dial(m.Submit((task,)), *signals)

    page, missing = m.ListSteps(task.task_id, 0, MIB), 300

    while missing:
        sent_s = time.monotonic()
        requests = [peer.core.send_request(page) for _ in range(missing)]
        peer.flush()
        for request in requests:
            reply = await peer.reply_to(request)
            if isinstance(reply, BrokerUnavailable):
                # A busy machine reads too slowly for the broker's bound on a wait. Clients then ask again.
                assert time.monotonic() - sent_s > WAIT_S_MAX - 1
            else:
                assert [step.value for step in reply.steps] == [VALUE] * 2
                missing -= 1
        assert missing < len(requests)


async def test_large_tasks_reach_many_workers_at_once(broker):
    client = await broker.dial(m.PauseQueue("wide"))
    workers = [await broker.dial(register("wide")) for _ in range(100)]
    for _ in workers:
        await client.ask(m.Submit((spec(payload=VALUE, queue="wide"),)))

    await client.ask(m.ResumeQueue("wide"))

    async def check(peer):
        assert (await peer.next_push()).tasks[0].payload == VALUE

    await each(workers, check)


async def test_clients_that_do_not_read_neither_exhaust_memory_nor_stop_tasks(broker):
    task = spec(payload=VALUE, queue="unserved")
    client = await broker.dial(m.Submit((task,)))
    for peer in [await broker.dial() for _ in range(100)]:
        peer.stop_reading()
        for _ in range(20):
            peer.send(m.GetTask(task.task_id, with_payload=True))

    worker = await broker.dial(register("served"))
    await client.ask(m.Submit((spec(payload=VALUE, queue="served"),)))

    assert (await worker.next_push()).tasks[0].payload == VALUE
    assert (await client.ask(m.GetTask(task.task_id))).payload_bytes == MIB


async def test_oversized_rest_input_is_refused_with_its_limit(broker):
    group = b'{"group":[%b]}' % b",".join([b'{"task":{"task_type":"echo"}}'] * 50_000)
    cases = [
        ("workflows", b'{"group":[%b]}' % b",".join([group] * 9), "more than 200,000 tasks"),
        ("tasks/batch", b'{"tasks":[%b{}]}' % (b"{}," * 5_000_000), "at most 1000"),
    ]
    async with httpx.AsyncClient(base_url=f"http://{broker.addresses['rest']}/api/v1", timeout=60) as http:
        for path, body, limit in cases:
            response = await http.post(path, content=body, headers={"content-type": "application/json"})
            assert (response.status_code, limit in response.text) == (400, True)


async def test_oversized_grpc_input_is_refused_with_its_limit(broker):
    empty_members = b"\x0a\x00" * 50_000
    cases = [
        ("Workflows/SubmitWorkflow", field(1, field(3, field(1, field(3, empty_members)) * 150)), "200,000"),
        ("TaskQueue/SubmitTasks", empty_members * 150, "10000"),
    ]
    async with grpc.aio.insecure_channel(broker.addresses["grpc"]) as channel:
        for method, data, limit in cases:
            with pytest.raises(grpc.RpcError) as refused:
                await channel.unary_unary(f"/taskqueue.v1.{method}")(data)
            assert refused.value.code() == grpc.StatusCode.INVALID_ARGUMENT
            assert limit in refused.value.details()


def field(number, value):
    """Encode a length-delimited protobuf field, with its length padded to four bytes."""
    size = len(value)
    return (
        bytes([number << 3 | 2, *(size >> shift & 0x7F | 0x80 for shift in (0, 7, 14)), size >> 21]) + value
    )
