"""Retry limits and the errors of retried jobs, which are the same on every backend."""

import grpc
import pytest

from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S
from tests.system.broker.stackduck import rust
from tests.system.broker.stackduck.backends import ON_EACH_BACKEND, broker_on, dead_letter
from tests.system.broker.stackduck.serving import deployed
from tests.system.broker.stackduck.workers import Worker
from tq.messages import GetTask, Retry, RetryMany, Settle, SettleItem, Submit
from tq.model.ids import from_text, new_id, to_text
from tq.model.task import DEAD_LETTER, Cause, TaskSpec
from tq.proto import stackduck_pb2 as duck
from tq.proto.stackduck_pb2_grpc import StackDuckServiceStub


@ON_EACH_BACKEND
async def test_a_retried_dead_letter_keeps_its_error(servers, backend):
    async with broker_on(backend, servers) as broker:
        for retry in (
            broker.retry,
            lambda job_id: broker.ask(Retry(from_text(job_id))),
            lambda job_id: broker.ask(RetryMany((from_text(job_id),))),
        ):
            job_id = await dead_letter(broker, "bad")
            assert await retry(job_id)
            assert (await broker.ask(GetTask(from_text(job_id)))).error == "bad"
            job = await broker.dequeued()
            assert (job.id, job.error_message, job.retry_count) == (job_id, "bad", 0)

        assert await broker.fail(job_id, "worse")
        assert await broker.retry(job_id)
        assert (await broker.client.consume("mail").read()).job.error_message == "worse"


async def test_an_adopted_job_is_delivered_with_its_last_error(servers):
    async with broker_on("native", servers) as broker:
        spec = TaskSpec(new_id(), "mail", b"{}", "stackduck", metadata={"stackduck.error": "bad"})
        await broker.ask(Submit((spec,)))
        assert (await broker.dequeued()).error_message == "bad"


@ON_EACH_BACKEND
@pytest.mark.parametrize(("is_strict", "unset"), [(False, 0), (True, 2)])
async def test_unset_max_retries_is_two_only_if_retries_are_strict(servers, backend, is_strict, unset):
    async with broker_on(backend, servers, has_strict_retries=is_strict) as broker:
        for given, expected in ((0, unset), (1, 1), (3, 3), (4, 2), (-1, 2)):
            await broker.enqueue(max_retries=given)
            assert (await broker.dequeued()).max_retries == expected


@ON_EACH_BACKEND
async def test_strict_retry_dead_letters_a_job_without_retries(servers, backend):
    async with broker_on(backend, servers, has_strict_retries=True) as broker:
        job_id = await broker.enqueue(max_retries=1, delay=1)
        await broker.dequeued()
        assert await broker.retry(job_id, "first")
        assert (await broker.dequeued()).retry_count == 1

        assert not await broker.retry(job_id, "second")
        assert not await broker.retry(job_id, "third")
        view = await broker.ask(GetTask(from_text(job_id)))
        assert (view.state, view.retry_count, view.error) == (DEAD_LETTER, 1, "second")


@ON_EACH_BACKEND
async def test_strict_retry_of_a_job_that_is_not_running(servers, backend):
    async with broker_on(backend, servers, has_strict_retries=True) as broker:
        assert not await broker.retry(to_text(new_id()))
        job_id = await broker.enqueue()
        assert await broker.retry(job_id), "a waiting job is unchanged"

        worker = Worker(broker, "mail")
        await worker.register(1)
        task = await worker.task(DEADLINE_S)
        await worker.register(0)
        await worker.ask(Settle((SettleItem(task.task_id, task.token, Cause.FATAL, b"", "fatal"),)))
        assert await broker.retry(job_id), "this dead letter has retries left"
        assert (await broker.dequeued()).error_message == "fatal"

        assert await broker.complete(job_id)
        assert not await broker.retry(job_id)


async def test_strict_retry_limits_a_job_that_another_server_dispatched(servers):
    async with deployed(servers) as deployment:
        job_id = await (await deployment.broker()).enqueue(max_retries=0)
        assert (await rust.dequeue(deployment))["id"] == job_id
        assert not await (await deployment.broker(has_strict_retries=True)).retry(job_id)
        assert await deployment.status(job_id) == "failed"


@pytest.mark.parametrize(("settings", "retries"), [("{}", 2), ("api: {stackduck_strict_retries: false}", 0)])
def test_a_job_gets_two_retries_unless_the_setting_is_off(tmp_path, settings, retries):
    file = tmp_path / "tq.yaml"
    file.write_text(settings)
    with (
        start_broker(tmp_path, "--config", str(file)) as broker,
        grpc.insecure_channel(broker.wait_for_event("ready")["addresses"]["grpc"]) as channel,
    ):
        stub = StackDuckServiceStub(channel)
        stub.EnqueueJob(duck.EnqueueJobRequest(job_type="a", payload="1"))
        assert stub.DequeueJob(duck.DequeueJobRequest(queue_name="a")).job.max_retries == retries
