"""A worker connected to one RabbitMQ node while the node that hosts its queue restarts."""

import asyncio
from collections.abc import Iterator

import pytest

from lab.servers import STOP_SECONDS_MAX, RabbitServer, RedisServer
from tests.system.integrations.rustq.places import Deployment, Seen, ended, serving
from tq.integrations.rustq import JobStatus, WorkerOptions


class JoiningNode(RabbitServer):
    """A second node, which can also be shut down cleanly."""

    def shut_down(self) -> None:
        self._process.stop(STOP_SECONDS_MAX)


@pytest.fixture(scope="module")
def nodes() -> Iterator[tuple[RabbitServer, JoiningNode]]:
    with RabbitServer() as seed, JoiningNode(seed) as joined:
        yield seed, joined


@pytest.mark.parametrize("how", ["shut_down", "kill"])
async def test_restart_of_the_queues_node_is_not_mistaken_for_deletion(
    nodes: tuple[RabbitServer, JoiningNode], how: str
) -> None:
    stable, host = nodes

    with RedisServer() as redis:
        seen = Seen()
        async with (
            Deployment(f"mail-{how}", redis, host).queue() as producer,
            Deployment(f"other-{how}", redis, host).queue() as other,
            Deployment(f"mail-{how}", redis, stable).queue() as consumer,
        ):
            first = await producer.add("send", "before")
            foreign = await other.add("send", "foreign")
            async with serving(consumer, WorkerOptions(concurrency=1), send=seen.__call__) as worker:
                await ended(producer, first)
                await asyncio.to_thread(getattr(host, how))
                await asyncio.to_thread(host.start)
                # The second job is queued behind anything that the worker republished.
                for data in ("after", "last"):
                    await ended(producer, await producer.add("send", data))

            assert worker.get_metrics().reconnects >= 1
            assert seen.data == ["before", "after", "last"]
            assert await other.get_job_status(foreign) is JobStatus.PENDING
