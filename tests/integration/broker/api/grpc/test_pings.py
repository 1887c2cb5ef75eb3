"""How each port treats clients that ping often."""

import asyncio
from contextlib import closing, suppress

import pytest

from tests.integration.broker.api.grpc.raw import RawClient
from tests.integration.broker.api.grpc.serving import serving
from tq.broker.api.grpc.server import LENIENT_PINGS, STRICT_PINGS

PINGS = 20


def count_answered_pings(address: str) -> int:
    answered = 0
    with closing(RawClient(address)) as client, suppress(ConnectionError):
        while answered < PINGS and client.settled():
            answered += 1
    return answered


@pytest.mark.parametrize(("pings", "is_kept"), [(STRICT_PINGS, False), (LENIENT_PINGS, True)])
async def test_only_the_lenient_port_keeps_a_client_that_pings_often(pings, is_kept) -> None:
    async with serving() as api:
        host, port = await api.server.open("127.0.0.1", 0, pings=pings)
        assert (await asyncio.to_thread(count_answered_pings, f"{host}:{port}") == PINGS) is is_kept
