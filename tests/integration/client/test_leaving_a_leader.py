"""A client whose node falls silent asks the others who leads, on real sockets.

`keepalive` is an hour, so a client that leaves has done so because of an answer.
"""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.integration.client.driver import FLAVOURS, ClientDriver
from tests.integration.client.trio import Trio
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import AsyncClient, Client, messages
from tq.client.aio.connection import ClientConnection
from tq.dialling.selector import NodeSelector, parse_addresses
from tq.errors import AuthenticationFailed, BrokerUnavailable, OutcomeUnknown
from tq.model import ids
from tq.protocol.events import NO_CLUSTER

every_flavour = pytest.mark.parametrize("flavour", FLAVOURS)
PATIENT = {"keepalive": "1h", "timeout": DEADLINE_S}


@pytest.fixture
def trio():
    with ExitStack() as stack:
        yield Trio(stack)


@every_flavour
def test_a_send_goes_straight_to_the_leader_that_a_follower_names(flavour, trio):
    with ClientDriver(flavour, trio.addresses, api_key="key", **PATIENT) as client:
        client.ping()
        trio.replace_old(messages.Submit)
        client.submit_task("mail")
    assert [len(each.order) for each in trio.nodes] == [0, 0, 1]
    assert not trio.follower.requests
    assert {hello.token for hello in trio.follower.hellos} == {"key"}


@every_flavour
def test_a_wait_for_a_result_moves_to_the_new_leader(flavour, trio):
    with ClientDriver(flavour, trio.addresses, **PATIENT) as client:
        task_id = client.submit_task("mail")
        trio.new.tasks.update(trio.old.tasks)
        trio.new.finish(ids.from_text(task_id), result=b"done")
        trio.replace_old()
        assert client.wait_for_result(task_id, timeout=DEADLINE_S) == b"done"


@every_flavour
def test_the_only_address_is_asked_again(flavour, trio):
    with ClientDriver(flavour, trio.old.address, **PATIENT) as client:
        client.ping()
        trio.replace_old(messages.Submit)
        trio.old.leadership = trio.follower.leadership  # as if a balancer now picked that node
        client.submit_task("mail")
    assert len(trio.new.order) == 1


@every_flavour
@pytest.mark.parametrize("obstacle", ["older release", "other key", "frozen"])
def test_a_node_that_cannot_say_who_leads_is_passed_over(flavour, obstacle, trio):
    with ClientDriver(flavour, trio.addresses, connect_timeout="1h", **PATIENT) as client:
        client.ping()
        trio.replace_old(messages.Submit)
        trio.follower.leadership = NO_CLUSTER
        trio.follower.refuse_hello = AuthenticationFailed() if obstacle == "other key" else None
        trio.follower.silent_after = 0 if obstacle == "frozen" else None
        client.submit_task("mail")
    assert len(trio.new.order) == 1


@every_flavour
def test_a_leader_that_the_others_hear_is_not_left(flavour, trio):
    with ClientDriver(flavour, trio.addresses, **PATIENT) as client:
        client.ping()
        trio.silence_old(messages.Submit)
        with trio.answering_once(trio.follower, lambda: len(trio.follower.hellos) >= 2):
            client.submit_task("mail")
    assert [len(each.order) for each in trio.nodes] == [1, 0, 0]
    assert len(trio.old.hellos) == 1


@every_flavour
def test_a_request_that_is_unsafe_to_repeat_gets_its_reply_from_the_old_leader(flavour, trio):
    with ClientDriver(flavour, trio.addresses, keepalive=6, timeout=DEADLINE_S) as client:
        client.ping()
        trio.replace_old(messages.Backup)
        # The second ping is that of `keepalive`, long after the question.
        with trio.answering_once(trio.old, lambda: trio.old.count(messages.Ping) >= 3):
            assert client.backup("copy").directory == "copy"
    assert (len(trio.follower.hellos), len(trio.new.hellos)) == (1, 0)


@every_flavour
def test_the_call_after_an_unknown_outcome_does_not_return_to_the_silent_node(flavour, trio):
    with ClientDriver(flavour, trio.addresses, keepalive=0.3) as client:
        task_id = client.submit_task("mail")
        trio.replace_old(messages.Retry)
        with pytest.raises(OutcomeUnknown):
            client.retry_task(task_id)
        client.submit_task("mail")
    assert len(trio.old.hellos) == 1


@every_flavour
def test_an_unsafe_request_that_has_timed_out_no_longer_holds_the_client(flavour, trio):
    with ClientDriver(flavour, trio.addresses, **PATIENT) as client:
        task_id = client.submit_task("mail")
        trio.replace_old(messages.Retry, messages.Submit)
        with pytest.raises(OutcomeUnknown):
            client.retry_task(task_id, call_timeout=0.1)
        client.submit_task("mail")
    assert (len(trio.new.order), trio.new.count(messages.Retry)) == (1, 0)


@every_flavour
def test_calls_that_are_shorter_than_the_silence_find_the_new_leader_together(flavour, trio):
    with ClientDriver(flavour, trio.addresses, **PATIENT) as client:
        client.ping()
        trio.replace_old(*[messages.Submit] * 1000)
        for _ in range(int(DEADLINE_S / 0.2)):
            try:
                client.submit_task("mail", call_timeout=0.2)
                break
            except OutcomeUnknown, BrokerUnavailable:
                continue
    assert trio.new.order


def test_threads_that_share_a_connection_all_move(trio):
    with Client(trio.addresses, pool_size=2, **PATIENT) as client, ThreadPoolExecutor(8) as pool:
        client.ping()
        client.ping()
        trio.replace_old(*[messages.Submit] * 8)
        sent = list(pool.map(lambda _: client.submit_task("mail"), range(8)))
    assert sorted(map(ids.to_text, trio.new.order)) == sorted(sent)


def test_the_next_call_asks_a_question_that_an_interrupted_one_has_left(trio, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with Client(trio.addresses, **PATIENT) as client:
        client.ping()
        trio.replace_old(messages.Submit, messages.Submit)
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr("tq.client.sync.connection.connect", interrupt)
            client.submit_task("mail")
        client.submit_task("mail")
    assert len(trio.new.order) == 1


def test_asking_starts_no_thread(trio, monkeypatch):
    started = []
    with Client(trio.addresses, **PATIENT) as client, monkeypatch.context() as patch:
        client.ping()
        trio.replace_old(messages.Submit)
        patch.setattr(threading.Thread, "start", lambda thread: started.append(thread))
        client.submit_task("mail")
    assert trio.new.order and not started


async def test_an_idle_client_that_has_left_goes_straight_to_the_new_leader(trio, monkeypatch):
    monkeypatch.setattr("tq.client.aio.connection.IDLE_SECONDS", 0.1)
    async with AsyncClient(trio.addresses, keepalive=6) as client:
        await client.ping()
        trio.replace_old()
        await async_wait_until(lambda: not trio.old.peers)
        await client.submit_task("mail")
    assert (len(trio.old.hellos), len(trio.new.order)) == (1, 1)


async def test_closing_a_connection_ends_its_question(trio):
    dial = NodeSelector(parse_addresses(trio.addresses), lambda: 0).next_dial()
    connection = await ClientConnection.open(dial, role="worker")
    trio.silence_old()
    trio.follower.silent_after = 0
    reply = connection.request(messages.Ping())
    await async_wait_until(lambda: trio.follower.hellos)
    connection.close()
    await connection.wait_closed()

    assert isinstance(reply.exception(), OutcomeUnknown)
    assert trio.follower.hellos[0].role == "worker"  # so that senders cannot use up its room
    await async_wait_until(lambda: not trio.follower.peers)
    assert not [each for each in asyncio.all_tasks() if "_ask" in repr(each)]
