"""Payloads that look like what tq wraps bytes in."""

from tests.system.broker.stackduck.serving import Servers, deployed


async def test_payload_that_looks_wrapped_returns_as_it_was_sent(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        for payload in (
            '{"tq:bytes":"e30="}',
            '{"tq:bytes":"/w=="}',
            '{"tq:bytes":""}',
            '{"tq:bytes":"?"}',
        ):
            await broker.enqueue(payload=payload)
            assert (await broker.dequeued()).payload == payload
