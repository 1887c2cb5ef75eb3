"""Keepalive tells dead brokers from busy or distant ones."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from tests.integration.client.driver import FLAVOURS, ClientDriver
from tests.integration.client.fake_broker import FakeBroker, Fault
from tests.support.waiting import DEADLINE_S, wait_until
from tq import messages
from tq.client.aio.connection import ClientConnection
from tq.client.send_buffer import SendBufferProbe
from tq.errors import BrokerUnavailable
from tq.model import ids
from tq.model.task import PENDING
from tq.protocol.connection import Connection, Role
from tq.protocol.events import HelloReceived, RequestReceived

CHUNK_BYTES = 64 * 1024
CHUNK_SECONDS = 0.02
PAYLOAD = bytes(80 * CHUNK_BYTES)
KEEPALIVE_SECONDS = 1.0
"""The payload takes 1.6 s."""


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_client_fails_over_from_a_silent_broker(flavour: str) -> None:
    with (
        FakeBroker() as mute,
        FakeBroker() as other,
        ClientDriver(flavour, f"{mute.address},{other.address}", keepalive=0.2) as client,
    ):
        client.ping()
        mute.plan(messages.Submit, *[Fault.HOLD] * 10)
        mute.plan(messages.Ping, *[Fault.HOLD] * 10)
        client.submit_task("mail", call_timeout=20)
        assert len(other.order) == 1 and not mute.order


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_leader_that_freezes_is_left_about_as_soon_as_there_is_another(flavour: str) -> None:
    with (
        FakeBroker() as frozen,
        FakeBroker() as other,
        ClientDriver(flavour, f"{frozen.address},{other.address}") as client,
    ):
        client.ping()
        frozen.plan(messages.Submit, Fault.HOLD)
        frozen.plan(messages.Ping, *[Fault.HOLD] * 10)
        client.submit_task("mail", call_timeout=8)
        assert len(other.order) == 1


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_wait_at_a_broker_that_freezes_continues_at_another(flavour: str) -> None:
    with (
        FakeBroker() as frozen,
        FakeBroker() as other,
        ClientDriver(flavour, f"{frozen.address},{other.address}", keepalive=0.2) as client,
    ):
        task_id = client.submit_task("mail")
        other.tasks.update(frozen.tasks)
        other.finish(ids.from_text(task_id), result=b"done")
        frozen.plan(messages.Ping, *[Fault.HOLD] * 10)
        assert client.wait_for_result(task_id, timeout=20) == b"done"


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_slow_reply_from_a_live_broker_is_awaited(flavour: str) -> None:
    with FakeBroker() as broker, ClientDriver(flavour, broker.address, keepalive=0.1) as client:
        broker.plan(messages.Backup, Fault.HOLD)

        def answer_late() -> None:
            broker.wait_until(lambda: broker.count(messages.Ping) >= 4)
            broker.answer_held()

        answering = threading.Thread(target=answer_late)
        answering.start()
        assert client.backup("copy") == messages.BackedUp("copy", 1, 2, 3)
        answering.join()
    assert len(broker.hellos) == 1


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_handshake_timeout_suggests_a_wrong_server(flavour: str) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        ClientDriver(flavour, f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.5) as client,
        pytest.raises(BrokerUnavailable, match="is it a tq broker"),
    ):
        client.stats()


async def test_idle_connection_sends_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.client.aio.connection.IDLE_SECONDS", 0.1)
    with FakeBroker() as broker:
        link = await ClientConnection.open(broker.address, keepalive_s=0.1)
        await asyncio.to_thread(broker.wait_until, lambda: broker.count(messages.Ping) == 2)
        broker.plan(messages.Ping, *[Fault.HOLD] * 10)
        await asyncio.to_thread(broker.wait_until, lambda: not broker.peers)
        assert not link.is_open


# ---------------------------------------------------------------- slow lines


@contextmanager
def far_broker() -> Iterator[str]:
    """host:port of a broker that takes three megabytes a second, for one connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK_BYTES)
        thread = threading.Thread(target=_serve, args=(listener,))
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        thread.join(DEADLINE_S)


def _serve(listener: socket.socket) -> None:
    connection, line = Connection(Role.BROKER), threading.Event()
    peer, _ = listener.accept()
    with peer:
        while data := peer.recv(CHUNK_BYTES):
            for event in connection.receive(data):
                if isinstance(event, HelloReceived):
                    connection.accept_hello("far")
                elif isinstance(event, RequestReceived):
                    is_submit = isinstance(event.request, messages.Submit)
                    reply = messages.Submitted(1, bytes([PENDING]), ()) if is_submit else messages.Done()
                    connection.send_reply(event.request_id, reply)
            peer.sendall(connection.data_to_send())
            line.wait(CHUNK_SECONDS)


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_broker_that_is_still_being_sent_a_large_payload_is_not_dropped(flavour: str) -> None:
    with far_broker() as address, ClientDriver(flavour, address, keepalive=KEEPALIVE_SECONDS) as client:
        client.submit_task("mail", PAYLOAD)


def test_probe_reports_progress_only_while_the_peer_reads() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sender = socket.create_connection(listener.getsockname())
        peer, _ = listener.accept()
    backlog = SendBufferProbe()
    with sender, peer:
        assert not backlog.is_draining(sender)
        sender.setblocking(False)
        sent = 0
        with suppress(BlockingIOError):
            while True:
                sent += sender.send(PAYLOAD)
        wait_until(lambda: not backlog.is_draining(sender))
        peer.recv(sent // 2, socket.MSG_WAITALL)
        wait_until(lambda: backlog.is_draining(sender))
        wait_until(lambda: not backlog.is_draining(sender))


def test_a_connection_that_has_just_closed_is_not_draining():
    with socket.socket() as closed:
        pass
    assert not SendBufferProbe().is_draining(closed)
    assert not SendBufferProbe().is_draining(None)
