"""The TCP server disconnects peers that violate the protocol, without affecting others."""

import asyncio
import json
import os
import struct
from io import StringIO

import pytest

from tests.integration.broker.api.serving import serving
from tests.support.waiting import async_wait_until
from tq.broker.admission.limits import Limits
from tq.broker.api.tcp.server import PEER_WARNINGS_MAX
from tq.errors import BrokerUnavailable, ProtocolError
from tq.messages import Done, Ping, Submit, Submitted
from tq.model.ids import new_id
from tq.model.task import TaskSpec
from tq.protocol.connection import Connection, Role
from tq.protocol.events import CloseReceived
from tq.protocol.frames import frame
from tq.protocol.operations import FrameType
from tq.telemetry import logs

QUICK = Limits(handshake_ms=60, idle_ms=60, unread_ms=60, linger_ms=60)
"""Short timeouts. Tests still wait for events, not for fixed times."""


def hello() -> bytes:
    core = Connection(Role.PEER)
    core.start_hello("client")
    return core.data_to_send()


BROKEN = {
    "a frame of no length": b"\0\0\0\0",
    "a frame over the limit": struct.pack(">IB", 2**31, 16),
    "the longest length there is": b"\xff\xff\xff\xff",
    "an unknown type": frame(250, b"\x90"),
    "a request before the hello": frame(FrameType.PING, b"\x91\x01"),
    "a reply to nothing": hello() + frame(FrameType.ACK, b"\x91\x01"),
    "a hello that is no array": frame(FrameType.HELLO, b"\xc1"),
    "a hello of an unknown role": frame(FrameType.HELLO, b"\x94\x01\xa4boss\xa0\xa0"),
    "a second hello": hello() + hello(),
    "nesting without end": frame(FrameType.HELLO, b"\x91" * 60_000),
    "a map that claims four billion entries": frame(FrameType.HELLO, b"\xdf\xff\xff\xff\xff"),
    "random bytes": bytes(range(7, 207)),
}


@pytest.mark.parametrize("data", BROKEN.values(), ids=BROKEN.keys())
async def test_protocol_violation_gets_an_error_and_closes_only_that_connection(data: bytes) -> None:
    async with serving() as api:
        honest = await api.dial()
        reader, writer = await api.connect_raw()
        writer.write(data)

        core = Connection(Role.PEER)
        core.start_hello("client")
        *_, last = core.receive(await reader.read(-1))

        assert isinstance(last, CloseReceived)
        assert isinstance(last.error, ProtocolError)
        writer.close()
        assert await honest.ask(Ping()) == Done()
        assert api.counters.connections_closed["protocol_error"] == 1


@pytest.mark.parametrize(
    ("data", "answer"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"HTTP/1.1 400"),
        (b"*1\r\n$4\r\nPING\r\n", b"-ERR"),
        (b"PING\r\n", b"-ERR"),
    ],
    ids=["HTTP", "RESP", "Redis inline"],
)
async def test_a_client_of_another_protocol_gets_one_readable_line(data: bytes, answer: bytes) -> None:
    async with serving() as api:
        reader, writer = await api.connect_raw()
        writer.write(data)
        text = await reader.read(-1)

        assert text.startswith(answer)
        assert b"tq" in text
        writer.close()


async def test_a_tls_client_on_a_plain_port_is_disconnected() -> None:
    async with serving() as api:
        reader, writer = await api.connect_raw()
        writer.write(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + os.urandom(64))

        await reader.read(-1)
        assert api.counters.connections_closed["protocol_error"] == 1
        writer.close()


async def test_a_frame_that_comes_byte_by_byte_is_understood() -> None:
    async with serving() as api:
        client = await api.dial()
        request_id = client.core.send_request(Ping())
        for byte in client.core.data_to_send():
            client.writer.write(bytes([byte]))
            await client.writer.drain()
            await asyncio.sleep(0)

        assert await client.reply_to(request_id) == Done()


async def test_disconnect_inside_a_frame_affects_no_other_connection() -> None:
    async with serving() as api:
        honest, client = await api.dial(), await api.dial()
        client.core.send_request(Submit((TaskSpec(new_id(), "t", b"x" * 1000),)))
        client.writer.write(client.core.data_to_send()[:500])
        await client.writer.drain()
        client.writer.close()

        await async_wait_until(lambda: api.counters.connections_open == 1)
        assert api.backend.tasks == {}
        assert await honest.ask(Ping()) == Done()


async def test_handshake_timeout_sends_an_error_and_closes() -> None:
    async with serving(QUICK) as api:
        reader, writer = await api.connect_raw()
        core = Connection(Role.PEER)
        core.start_hello("client")

        (closed,) = core.receive(await reader.read(-1))

        assert isinstance(closed, CloseReceived)
        assert closed.error is not None
        assert "hello" in closed.error.text
        assert api.counters.connections_closed["hello_time_out"] == 1
        writer.close()


async def test_a_hello_that_drips_in_does_not_extend_its_time() -> None:
    async with serving(QUICK) as api:
        reader, writer = await api.connect_raw()
        writer.write(struct.pack(">IB", 60_000, FrameType.HELLO))
        while not reader.at_eof() and not api.counters.connections_closed:
            writer.write(b"\0")
            await asyncio.sleep(0.005)

        await reader.read(-1)
        assert api.counters.connections_closed["hello_time_out"] == 1
        writer.close()


async def test_a_silent_peer_is_closed_and_one_that_pings_is_not() -> None:
    async with serving(Limits(idle_ms=200)) as api:
        silent, pinging = await api.dial(), await api.dial()
        while api.counters.connections_closed["idle"] == 0:
            assert await pinging.ask(Ping()) == Done()
            await asyncio.sleep(0.01)

        error = await silent.close_reason()
        assert isinstance(error, BrokerUnavailable)
        assert "ping" in error.text
        assert await pinging.ask(Ping()) == Done()


async def test_a_peer_that_waits_for_a_reply_is_not_idle() -> None:
    async with serving(Limits(idle_ms=60)) as api:
        silent, waiting = await api.dial(), await api.dial()
        api.backend.hold = True
        request_id = waiting.send(Ping())
        await api.until_held(1)
        await silent.close_reason()

        api.backend.release()
        assert await waiting.reply_to(request_id) == Done()


async def test_a_frame_that_never_ends_is_dropped() -> None:
    async with serving(QUICK) as api:
        client = await api.dial()
        client.writer.write(struct.pack(">IB", 1000, FrameType.PING) + b"\x91")

        assert isinstance(await client.close_reason(), BrokerUnavailable)


async def test_a_slow_frame_that_keeps_its_pace_may_take_longer_than_the_idle_time() -> None:
    limits = Limits(idle_ms=60, receive_bytes_per_s_min=1_000)
    async with serving(limits) as api:
        silent, slow = await api.dial(), await api.dial()
        request_id = slow.core.send_request(Submit((TaskSpec(new_id(), "t", b"x" * 100_000),)))
        data = slow.core.data_to_send()
        slow.writer.write(data[:50_000])  # good for 50 s at this pace
        await silent.close_reason()

        slow.writer.write(data[50_000:])
        assert isinstance(await slow.reply_to(request_id), Submitted)


async def test_a_crowd_of_bad_peers_does_not_flood_the_log() -> None:
    out = StringIO()
    logs.configure("warning", "json", out)
    bad = 3 * PEER_WARNINGS_MAX + 5  # over the limit even if two sweeps fall in between

    async with serving() as api:
        writers = [(await api.connect_raw())[1] for _ in range(bad)]
        for writer in writers:
            writer.write(b"\0\0\0\0")
        await async_wait_until(lambda: api.counters.connections_closed["protocol_error"] == bad)
        await async_wait_until(lambda: "complaints_dropped" in out.getvalue())
    events = [json.loads(line)["event"] for line in out.getvalue().splitlines()]
    assert events.count("connection_failed") < bad
