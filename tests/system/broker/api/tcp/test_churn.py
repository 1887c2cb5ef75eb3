"""Randomly misbehaving peers neither disturb a valid client nor leak resources in the TCP server."""

import asyncio
import random

import pytest

from tests.integration.broker.api.serving import ProtocolClient, Serving, serving
from tests.support.waiting import async_wait_until
from tq.broker.admission.limits import Limits
from tq.errors import TqError
from tq.messages import Done, GetTask, Ping, Register, Submit
from tq.model.ids import new_id
from tq.model.task import TaskSpec

PEERS = 60
LIMITS = Limits(
    handshake_ms=200,
    idle_ms=2_000,
    unread_ms=100,
    linger_ms=100,
    connections_max=40,
    bytes_in_flight_max=64 * 1024,
    out_high_bytes=32 * 1024,
    out_low_bytes=4 * 1024,
    out_max_bytes=4 * 1024 * 1024,
)


async def babble(api: Serving, rng: random.Random) -> None:
    """Random bytes, from the first one on."""
    _, writer = await api.connect_raw()
    writer.write(rng.randbytes(rng.randrange(1, 2000)))
    await asyncio.sleep(rng.random() / 50)
    writer.transport.abort()


async def vanish(api: Serving, rng: random.Random) -> None:
    """Connect and disconnect immediately."""
    _, writer = await api.connect_raw()
    writer.transport.abort()


async def flood(api: Serving, rng: random.Random) -> None:
    """Send requests without reading replies, then disconnect mid-frame."""
    peer = await api.dial()
    peer.stop_reading()
    for _ in range(rng.randrange(1, 300)):
        peer.send(_some_request(api, rng))
    await asyncio.sleep(rng.random() / 20)
    peer.core.send_request(Submit((TaskSpec(new_id(), "t", bytes(1000)),)))
    peer.writer.write(peer.core.data_to_send()[: rng.randrange(1000)])
    await _end(peer, rng)


async def work(api: Serving, rng: random.Random) -> None:
    """Registers, takes what is pushed, leaves without settling."""
    peer = await api.dial("worker")
    peer.send(Register(new_id(), "w", ("default",), ("t",), rng.randrange(1, 50)))
    await asyncio.sleep(rng.random() / 50)
    await _end(peer, rng)


async def _end(peer: ProtocolClient, rng: random.Random) -> None:
    if rng.random() < 0.5:
        peer.writer.transport.abort()
    else:
        peer.writer.close()


def _some_request(api: Serving, rng: random.Random) -> Submit | GetTask | Ping:
    if rng.random() < 0.3:
        return Submit((TaskSpec(new_id(), "t", bytes(rng.randrange(20_000))),))
    known = next(reversed(api.backend.tasks), None)
    return GetTask(known) if known and rng.random() < 0.8 else Ping()


@pytest.mark.parametrize("seed", range(5))
async def test_random_peers_harm_neither_an_honest_one_nor_the_server(seed: int) -> None:
    rng = random.Random(seed)
    async with serving(LIMITS) as api:
        honest = await api.dial()
        crowd = [
            asyncio.ensure_future(rng.choice([babble, vanish, flood, work])(api, rng)) for _ in range(PEERS)
        ]
        while not all(peer.done() for peer in crowd):
            api.backend.hold = rng.random() < 0.5
            await asyncio.sleep(0.001)
            api.backend.release()
            assert await honest.ask(Ping()) == Done()
        # Rejection and disconnection are expected; anything else is a bug in the test.
        ends = await asyncio.gather(*crowd, return_exceptions=True)
        assert not [end for end in ends if end and not isinstance(end, OSError | TqError)]

        await async_wait_until(lambda: api.server.connections_held == 1)
        assert api.counters.connections_open == 1
        assert await honest.ask(Ping()) == Done()
