"""rustq on RabbitMQ 4, whose quorum queues drop a message that has been requeued 20 times."""

import asyncio
import os

import pytest

from lab.builds import cache_directory, run
from lab.servers import RabbitServer, RedisServer
from tests.support.waiting import async_wait_until
from tests.system.integrations.rustq.conftest import impatient  # noqa: F401  a fixture
from tests.system.integrations.rustq.places import Deployment, Seen, add_lost_delayed_job, ended, serving
from tests.system.integrations.rustq.watched import Watched
from tq.integrations.rustq import JobOptions, WorkerOptions

VERSION = "4.2"
BACKLOG, DELAYED = 30, 45

pytestmark = pytest.mark.usefixtures("impatient")


class QuorumServer(RabbitServer):
    """Creates a quorum queue wherever a declaration names no type."""

    def __init__(self, programs):
        self._programs = programs
        super().__init__()

    def _command(self):
        return (str(self._programs / "rabbitmq-server"),)

    def _env(self):
        return {**super()._env(), "PATH": f"{self._programs}{os.pathsep}{os.environ['PATH']}"}

    def _config(self):
        return super()._config() + "default_queue_type = quorum\n"


class Gate(Seen):
    def __init__(self):
        super().__init__()
        self.opened = asyncio.Event()

    async def work(self, data):
        await self(data)
        await self.opened.wait()


@pytest.fixture(scope="module")
def servers():
    prefix = cache_directory() / f"rabbitmq-{VERSION}"
    if not (prefix / "bin" / "rabbitmq-server").exists():
        channel = ("--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "--yes", "--prefix", prefix, *channel, f"rabbitmq-server={VERSION}")
    with RedisServer() as redis, QuorumServer(prefix / "bin") as rabbit:
        yield redis, rabbit


async def test_every_job_runs_once_although_many_become_overdue_in_a_backlog(servers):
    deployment, gate = Deployment("backlog", *servers), Gate()
    storage = Watched(deployment.redis_url)
    async with (
        deployment.queue(storage=storage) as queue,
        deployment.stores() as (_, channel),
        serving(queue, WorkerOptions(concurrency=1), work=gate.work),
    ):
        ids = [await queue.add("work", 0)]
        await gate.count(1)
        await storage.checked()  # a new queue counts as deleted, and its first check may read it
        ids += await queue.add_many("work", range(1, BACKLOG))
        for number in range(BACKLOG, BACKLOG + DELAYED):  # each is found by a check of its own
            ids.append(await queue.add("work", number, JobOptions(delay="10ms")))
            await async_wait_until(lambda: ids[-1] in storage.overdue)
        ids.append(await add_lost_delayed_job(queue, channel, len(ids)))

        # RabbitMQ refuses this declaration for a queue of another type.
        main = await channel.declare_queue("backlog", durable=True, arguments={"x-queue-type": "quorum"})
        waiting = await main.get()
        await waiting.nack()
        gate.opened.set()
        assert not waiting.redelivered
        for job_id in ids:
            await ended(queue, job_id)

    assert sorted(gate.data) == list(range(len(ids)))


async def test_the_jobs_of_a_deleted_queue_run_once(servers):
    deployment, gate = Deployment("deleted", *servers), Gate()
    async with (
        deployment.queue() as queue,
        deployment.stores() as (_, channel),
        serving(queue, WorkerOptions(concurrency=1), work=gate.work),
    ):
        ids = await queue.add_many("work", range(BACKLOG))
        await gate.count(1)
        await channel.queue_delete("deleted")
        gate.opened.set()
        for job_id in ids:
            await ended(queue, job_id)

    assert sorted(gate.data) == list(range(BACKLOG))
