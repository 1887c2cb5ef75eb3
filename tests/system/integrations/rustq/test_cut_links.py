"""The client reconnects if RabbitMQ disappears at any step of the handshake."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from tests.support.waiting import DEADLINE_S
from tests.system.integrations.rustq.places import Deployment, ended, serving
from tq.integrations.rustq import AsyncQueue

HEAD_BYTES = 7
"""Of a frame: type, channel, and the size of what follows beside the last byte."""


@asynccontextmanager
async def cut_once(server_port: int, answers: int) -> AsyncIterator[int]:
    """A way to RabbitMQ whose first connection ends behind so many answers. Gives its port."""
    cuts = [answers]
    ways: list[asyncio.Task[None]] = []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        left = cuts.pop() if cuts else -1
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", server_port)

        async def there() -> None:
            with suppress(ConnectionError):
                while data := await reader.read(65536):
                    server_writer.write(data)
            server_writer.close()

        going = asyncio.create_task(there())
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while left:
                head = await server_reader.readexactly(HEAD_BYTES)
                writer.write(head + await server_reader.readexactly(int.from_bytes(head[3:]) + 1))
                left -= 1
        writer.close()
        await going

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ways.append(asyncio.create_task(forward(reader, writer)))

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as listener:
        yield listener.sockets[0].getsockname()[1]
        await asyncio.wait_for(asyncio.gather(*ways), DEADLINE_S)


@pytest.mark.parametrize("answers", range(7))
async def test_a_job_is_added_and_run_though_the_first_connection_was_cut(
    deployment: Deployment, answers: int
) -> None:
    def by(port: int) -> AsyncQueue:
        amqp_url = deployment.amqp_url.replace(str(deployment.rabbit_server.port), str(port))
        return AsyncQueue(deployment.name, deployment.redis_url, amqp_url)

    port = deployment.rabbit_server.port
    async with cut_once(port, answers) as adding, by(adding) as queue:
        job_id = await queue.add("work", 1)

    async def work(_: object) -> None: ...

    async with cut_once(port, answers) as working, by(working) as queue, serving(queue, work=work):
        await ended(queue, job_id)
