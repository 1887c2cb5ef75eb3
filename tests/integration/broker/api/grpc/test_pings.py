"""How each port treats clients that ping often."""

import asyncio
from contextlib import closing

from tests.integration.broker.api.grpc.raw import RawClient
from tests.integration.broker.api.grpc.serving import serving
from tq.broker.api.grpc.server import LENIENT_PINGS, STRICT_PINGS

PINGS = 20


def ping_often(address: str) -> tuple[int, bytes]:
    """Return the number of answers, and the reason for which the server has dismissed the client.

    After its GOAWAY, gRPC closes only once it has nothing to write. Until then it answers further pings.
    """
    answered = 0
    with closing(RawClient(address)) as client:
        while answered < PINGS and not client.goaway and client.settled():
            answered += 1
        return answered, client.goaway


async def test_only_the_lenient_port_keeps_a_client_that_pings_often() -> None:
    async with serving() as api:
        strict, lenient = [
            await api.server.open("127.0.0.1", 0, pings=each) for each in (STRICT_PINGS, LENIENT_PINGS)
        ]

        assert (await asyncio.to_thread(ping_often, "{}:{}".format(*strict)))[1] == b"too_many_pings"
        assert await asyncio.to_thread(ping_often, "{}:{}".format(*lenient)) == (PINGS, b"")
