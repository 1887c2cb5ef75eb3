"""Large writes take turns at the gate, and their senders are pinged meanwhile."""

import asyncio
import gc
import weakref

import pytest

from tests.integration.broker.api.bursts import WINDOW, large, shut_gate, tls_contexts, until_waiting
from tests.integration.broker.api.serving import serving
from tests.support.waiting import async_wait_until
from tq.broker.admission import bulk_gate
from tq.broker.admission.bulk_gate import GATED
from tq.broker.admission.limits import Limits
from tq.broker.api.tcp import pings
from tq.broker.api.tcp.uploads import UploadTurns
from tq.errors import BrokerUnavailable, NotLeader
from tq.messages import Done, GetTask, KvPut, Ping, Publish, Register, Submit, Submitted
from tq.model.ids import new_id
from tq.model.task import TaskSpec
from tq.protocol.operations import OPERATIONS


@pytest.fixture(autouse=True)
def _small_window(monkeypatch):
    monkeypatch.setattr(bulk_gate, "WINDOW_BYTES", WINDOW)
    monkeypatch.setattr(pings, "PING_SECONDS", 0.01)


@pytest.fixture(params=["plain", "tls"])
def tls(request, tmp_path):
    return tls_contexts(tmp_path, has_tls=request.param == "tls")


def small():
    return Submit((TaskSpec(new_id(), "small"),))


async def test_a_small_send_overtakes_large_ones_which_then_take_turns(tls):
    async with serving(tls=tls.server) as api:
        first = await shut_gate(api, tls.client)
        burst = [large(), large()]
        senders = [await api.dial(tls=tls.client) for _ in burst]
        for count, (sender, request) in enumerate(zip(senders, burst, strict=True), 1):
            sender.send(request)
            await until_waiting(api, count)
        (await api.dial(tls=tls.client)).send(overtaking := small())
        await api.until_held(2)

        api.backend.release_one()
        await api.until_held(2)
        assert api.backend.seen[1:] == [overtaking, burst[0]]

        api.backend.release()
        for sender in (first, *senders):
            assert isinstance(await sender.reply_to(1), Submitted)
            assert await sender.ask(Ping()) == Done()


async def test_the_sends_of_one_connection_stay_in_order(tls):
    async with serving(tls=tls.server) as api:
        await shut_gate(api, tls.client)
        sender = await api.dial(tls=tls.client)
        requests = [large(), small(), large(), small(), small(), large()]
        sent = [sender.send(each) for each in requests]
        await until_waiting(api, 1)

        api.backend.release()

        for request_id in sent:
            assert isinstance(await sender.reply_to(request_id), Submitted)
        assert api.backend.seen[1:] == requests


async def test_a_large_write_that_arrives_in_one_read_waits_too():
    async with serving() as api:
        sender = await api.dial()
        (connection,) = api.server._connections
        await shut_gate(api)
        sender.core.send_request(large())

        connection.data_received(sender.core.data_to_send())

        assert (api.service.gate.waiting_count, api.backend.held_count) == (1, 1)


async def test_an_admitted_write_keeps_the_gate_shut_after_its_sender_has_left():
    async with serving() as api:
        first = await shut_gate(api)
        await first.hang_up()
        await async_wait_until(lambda: not api.server.connections_held)
        second = await api.dial()
        second.send(large())
        await until_waiting(api, 1)

        api.backend.release()

        assert isinstance(await second.reply_to(1), Submitted)


async def test_a_sender_that_leaves_the_gate_is_freed_without_the_collector(tls):
    async with serving(tls=tls.server) as api:
        sender = await api.dial(tls=tls.client)
        core = weakref.ref(next(iter(api.server._connections))._core)
        await shut_gate(api, tls.client)
        sender.send(large())
        await until_waiting(api, 1)
        gc.disable()
        try:
            sender.writer.transport.abort()
            await async_wait_until(lambda: api.backend.gone)
            api.backend.gone.clear()
            await async_wait_until(lambda: core() is None)
        finally:
            gc.enable()

        assert (api.service.gate.waiting_count, api.server.unfinished_bytes) == (0, 0)
        api.backend.release()
        assert isinstance(await (await api.dial(tls=tls.client)).ask(large()), Submitted)
        assert len(api.backend.tasks) == 2


async def test_writes_at_the_gate_use_the_room_for_requests_in_flight_and_for_partial_frames(monkeypatch):
    monkeypatch.setattr(UploadTurns, "on_read", lambda *_: None)  # as if each frame came in one read
    monkeypatch.setattr(UploadTurns, "on_end", lambda *_: None)
    limits = Limits(bytes_in_flight_total_max=WINDOW * 3, bytes_unfinished_total_max=WINDOW * 3 // 2)
    async with serving(limits) as api:
        await shut_gate(api)
        for count in (1, 2, 3):
            (await api.dial()).send(large())
            await until_waiting(api, count)
        assert api.server.unfinished_bytes > 3 * WINDOW
        last = await api.dial()
        last.core.send_request(large())
        connection = next(each for each in api.server._connections if each._peer.endswith(_port_of(last)))

        connection.data_received(last.core.data_to_send())

        assert api.counters.connections_closed == {"unfinished": 1}
        assert api.service.gate.waiting_count == 3


def _port_of(client):
    return f":{client.writer.get_extra_info('sockname')[1]}"


async def test_a_leader_that_steps_down_answers_everyone_at_the_gate(monkeypatch):
    async with serving() as api:
        senders = [await shut_gate(api), await api.dial(), await api.dial()]
        for sender in senders[1:]:
            sender.send(large())
        await until_waiting(api, 2)
        monkeypatch.setattr(api.backend, "_execute", lambda peer, request, answer: answer(NotLeader()))

        api.backend.release()

        for sender in senders:
            assert isinstance(await sender.reply_to(1), NotLeader)


async def test_a_stopping_broker_answers_those_at_the_gate():
    async with serving() as api:
        await shut_gate(api)
        sender = await api.dial()
        sender.send(large())
        await until_waiting(api, 1)
        api.service.drain()

        api.backend.release()

        assert isinstance(await sender.reply_to(1), BrokerUnavailable)


async def test_a_workers_results_and_session_pass_but_the_sends_of_its_tasks_wait():
    async with serving() as api:
        session = await api.dial("worker")
        await session.ask(Register(new_id(), "w", ("default",), ("t",), 0))
        await shut_gate(api)
        tasks = await api.dial("worker")

        session.send(large())
        tasks.send(KvPut("result", "", bytes(WINDOW)))
        await api.until_held(3)
        tasks.send(large())
        (await api.dial()).send(KvPut("value", "", bytes(WINDOW)))
        await until_waiting(api, 2)


async def test_requests_that_may_wait_for_long_do_not_hold_the_gate():
    assert not [each for each in GATED if OPERATIONS[each].long_poll]
    async with serving() as api:
        client = await api.dial()
        api.backend.hold = True
        client.core.send_request(large())
        client.send(GetTask(new_id(), wait_ms=300_000))
        (await api.dial()).send(Publish("topic", bytes(WINDOW)))
        await api.until_held(3)
        assert not api.service.gate.is_open

        api.backend._held.pop(next(n for n, each in enumerate(api.backend.seen) if type(each) is Submit))()

        assert api.service.gate.is_open


@pytest.mark.parametrize("limits", [Limits(), Limits(bytes_in_flight_max=1000)], ids=["gate", "budget"])
async def test_a_paused_connection_is_pinged_until_it_is_read_again(limits):
    async with serving(limits) as api:
        sender = await api.dial()
        if limits == Limits():
            await shut_gate(api)
        api.backend.hold = True
        sender.send(large())
        while sender.core.pending_out_bytes < 20:  # the answers to several pings
            await sender._read()

        api.backend.release()

        assert isinstance(await sender.reply_to(1), Submitted)
        assert await sender.ask(Ping()) == Done()
        await async_wait_until(lambda: api.server.pings._timer is None)


async def test_the_next_write_enters_only_after_the_reply_has_returned():
    """A submit is answered before its entry is applied."""
    gate, order = bulk_gate.BulkGate(), []
    on_reply = gate.enter(WINDOW, order.append)
    gate.wait(lambda: order.append("next"))

    on_reply("reply")
    assert not gate.is_open, "a newcomer must not overtake"
    await asyncio.sleep(0)

    assert order == ["reply", "next"]
