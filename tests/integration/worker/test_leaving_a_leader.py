"""An idle worker, and its lease keeper, follow a leader that has been replaced while it was silent."""

from contextlib import ExitStack

import pytest

from tests.integration.client.trio import Trio
from tests.integration.worker.harness import worker_of_broker
from tests.support.waiting import async_wait_until
from tq import App, messages
from tq.dialling.selector import parse_addresses
from tq.errors import OutcomeUnknown
from tq.protocol.events import NO_CLUSTER
from tq.worker.lease_keeper.sessions import KeptSession
from tq.worker.link import connection


def accept_workers(request):
    return messages.Registered((), 5_000) if isinstance(request, messages.Register) else messages.Done()


@pytest.fixture
def trio():
    with ExitStack() as stack:
        yield Trio(stack, script=accept_workers)


@pytest.fixture
def app(monkeypatch):
    """Without a quick ping and a question, its worker would stay with a silent node for an hour."""
    monkeypatch.setattr(connection, "PING_S", 0.1)
    monkeypatch.setattr(connection, "PING_TIMEOUT_S", 3600)
    monkeypatch.setattr("tq.client.aio.connection.IDLE_SECONDS", 3600)
    app = App()
    app.handler("echo")(lambda payload: payload)
    return app


@pytest.mark.parametrize("address_count", [1, 3])
async def test_an_idle_worker_registers_with_the_new_leader(app, trio, address_count):
    async with worker_of_broker(app, ",".join(trio.addresses[:address_count]), heartbeat_ms=3_600_000):
        await async_wait_until(lambda: trio.old.count(messages.Register))
        trio.replace_old()
        trio.old.leadership = trio.follower.leadership  # as if a balancer now picked that node
        await async_wait_until(lambda: trio.new.count(messages.Register))
    assert [each.count(messages.Register) for each in trio.nodes] == [1, 0, 1]


async def test_the_worker_of_a_single_broker_sends_only_heartbeats(app, trio):
    trio.old.leadership = NO_CLUSTER
    async with worker_of_broker(app, trio.old.address, heartbeat_ms=300):
        await async_wait_until(lambda: trio.old.count(messages.Heartbeat) >= 3)
    assert not trio.old.count(messages.Ping)


def test_the_lease_keeper_asks_the_workers_addresses_and_follows_the_answer():
    identity = {"session_id": "00" * 16, "worker_id": "w", "queues": [], "task_types": []}
    session = KeptSession(
        identity | dict.fromkeys(("parking_types", "deploy_exceptions", "parameters"), ()),
        parse_addresses("a:1,b:1,c:1"),
    )
    dial = session.rotation.next_dial()
    assert [str(each.address) for each in dial.listed] == ["a:1", "b:1", "c:1"]
    dial.successor = "c:1"
    session.note_failure(dial, OutcomeUnknown())
    assert str(session.rotation.next_dial().address) == "c:1"
