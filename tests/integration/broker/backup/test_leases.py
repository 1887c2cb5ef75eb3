"""A restore from a backup ends every lease. Converting a stopped broker's directory ends none."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from tests.integration.broker.api.rest.serving import running
from tests.integration.broker.backup.running import backing_up, uploaded
from tests.support.admin import Admin
from tq import AsyncClient, Cause, messages
from tq.broker.offline.digests import digest_directory
from tq.broker.offline.leases import REASON
from tq.model import ids

NAMESPACES = ("default", "shop")
WORKER = messages.Register(b"a-worker-session", "worker", ("default",), ("t",), 0)


async def connect(stack, broker, namespace):
    return await stack.enter_async_context(AsyncClient(f"tq://{broker.addresses['tcp']}/{namespace}"))


async def record(directory):
    """Back up a broker that has a running task, without retries, in each namespace."""
    leases, store = {}, directory / "continuous"
    async with AsyncExitStack() as clients, backing_up(directory, store) as broker:
        admin = await connect(clients, broker, "default")
        await admin.call(messages.CreateNamespace("shop"))
        for namespace in NAMESPACES:
            client = await connect(clients, broker, namespace)
            await client.submit_task("t", max_retries=0)
            await client.call(WORKER)
            (task,) = (await client.call(messages.Claim(1))).tasks
            leases[namespace] = (task.task_id, task.token)
        await uploaded(broker, store)
        await admin.backup(str(directory / "plain"))
    return SimpleNamespace(directory=directory, leases=leases)


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    return asyncio.run(record(tmp_path_factory.mktemp("leases")))


async def restore(source, home):
    await asyncio.to_thread(Admin().document, "restore", str(source), f"--data-dir={home / 'data'}")


@pytest.mark.parametrize("source", ["continuous", "plain"])
async def test_a_worker_loses_its_lease_and_the_task_runs_again_for_free(source, recorded, tmp_path):
    nodes = [tmp_path / "n1", tmp_path / "n2"]
    for home in nodes:
        await restore(recorded.directory / source, home)
    assert digest_directory(nodes[0] / "data") == digest_directory(nodes[1] / "data")

    async with running(nodes[0]) as broker, AsyncExitStack() as clients:
        for namespace, lease in recorded.leases.items():
            client = await connect(clients, broker, namespace)
            assert (await client.call(WORKER._replace(holds=(lease,)))).lost == (lease,)
            task = await client.get_task(ids.to_text(lease[0]))
            assert task.status == "pending"
            assert [(each.cause, each.error) for each in task.attempts] == [(Cause.RELEASED, REASON)]
            (again,) = (await client.call(messages.Claim(1))).tasks
            assert again.task_id == lease[0]
            assert again.token > lease[1] + 100_000, "it must differ from the tokens of the lost period"


async def test_a_task_runs_on_while_its_stopped_brokers_directory_is_converted(recorded, tmp_path):
    await restore(recorded.directory / "data", tmp_path)
    async with (
        running(tmp_path, "broker: {session_grace_seconds: 300}") as broker,
        AsyncExitStack() as clients,
    ):
        for namespace, lease in recorded.leases.items():
            client = await connect(clients, broker, namespace)
            assert (await client.call(WORKER._replace(holds=(lease,)))).lost == ()
            await client.call(messages.Settle((messages.SettleItem(*lease),)))
            assert (await client.get_task(ids.to_text(lease[0]))).status == "completed"
