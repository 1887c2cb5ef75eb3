"""A port takes many connections in one iteration of the loop, but not all of a burst."""

import asyncio
import socket
import ssl
from contextlib import ExitStack, asynccontextmanager, closing, suppress

import pytest
import trustme

from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.admission.limits import Limits
from tq.broker.api import listening
from tq.broker.api.listening import ACCEPTS_MAX, TLS_ACCEPTS_MAX, ListeningPort

BURST = 5 * ACCEPTS_MAX
HANDSHAKE_START = b"\x16"


@asynccontextmanager
async def burst(tls=None):
    """Yield a port, the clients that wait in its queue, and the protocols that it has created."""
    protocols = []

    class Closer(asyncio.Protocol):
        def __init__(self):
            protocols.append(self)

        def connection_made(self, transport):
            transport.close()

    limits = Limits(handshake_ms=int(DEADLINE_S * 1000))
    with closing(ListeningPort(Closer, limits, tls)) as port, ExitStack() as stack:
        address = await port.open("127.0.0.1", 0, BURST)
        clients = [stack.enter_context(socket.create_connection(address, DEADLINE_S)) for _ in range(BURST)]
        yield port, clients, protocols


async def most_per_iteration(protocols):
    most = 0
    async with asyncio.timeout(DEADLINE_S):
        while (before := len(protocols)) < BURST:
            await asyncio.sleep(0)
            most = max(most, len(protocols) - before)
    return most


async def test_a_burst_is_accepted_in_bounded_parts():
    async with burst() as (_, _, protocols):
        assert ACCEPTS_MAX <= await most_per_iteration(protocols) <= ACCEPTS_MAX + 1


@pytest.fixture
def tls(linux, monkeypatch):
    monkeypatch.setattr(listening, "DEFERRAL_S_MAX", DEADLINE_S)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(tls)
    return tls


async def test_tls_clients_that_have_given_up_do_not_hold_up_the_next(tls):
    async with burst(tls) as (_, clients, protocols):
        *gone, waiting = clients
        for client in gone:
            client.send(HANDSHAKE_START)
            client.close()
        waiting.send(HANDSHAKE_START * 5)  # a whole header, which the port will refuse

        with suppress(ConnectionResetError):
            await asyncio.to_thread(waiting.recv, 1)
        assert 0 < len(protocols) < BURST // 2, "only the loop's own accepts may serve the others"


async def test_tls_clients_that_connect_first_and_then_speak_together_are_bounded_too(tls):
    async with burst(tls) as (_, clients, protocols):
        for _ in clients:
            await asyncio.sleep(0)
        assert not protocols

        for client in clients:
            client.send(HANDSHAKE_START)
        assert await most_per_iteration(protocols) <= TLS_ACCEPTS_MAX + 1


async def test_a_closed_port_serves_none_of_the_sockets_that_it_has_just_accepted():
    async with burst() as (port, clients, protocols):
        address = clients[0].getpeername()
        while not port._adopting:  # noqa: ASYNC110 - it must stop in that very iteration
            await asyncio.sleep(0)
        port.close()
        served = len(protocols)

        await async_wait_until(lambda: not port._adopting)
        for client in clients:
            with suppress(ConnectionResetError):
                assert await asyncio.to_thread(client.recv, 1) == b""
        assert len(protocols) == served < BURST
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)


@pytest.mark.parametrize("iterations", range(1, 6))
@pytest.mark.parametrize("is_secure", [False, True])
async def test_closing_the_port_ends_no_connection_without_telling_its_protocol(iterations, is_secure, tls):
    connected = set()
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))

    class Tracker(asyncio.Protocol):
        def connection_made(self, transport):
            connected.add(self)

        def connection_lost(self, error):
            connected.remove(self)

    with ExitStack() as stack, closing(ListeningPort(Tracker, Limits(), tls if is_secure else None)) as port:
        address = await port.open("127.0.0.1", 0, BURST)
        for _ in range(BURST):
            stack.enter_context(socket.create_connection(address, DEADLINE_S)).send(HANDSHAKE_START)
        for _ in range(iterations):
            await asyncio.sleep(0)

    await async_wait_until(lambda: not port._adopting and not connected)
    assert not errors
