"""StackDuck's calls on its own stores, from enqueue to the end."""

from tests.support.logged import logged
from tests.system.broker.stackduck.serving import Deployment, Servers, deployed
from tq.messages import GetTask, Submit
from tq.model.ids import new_id
from tq.model.retry import EXPONENTIAL, RetryPolicy
from tq.model.task import TaskSpec, TaskView
from tq.proto import stackduck_pb2 as duck


async def test_job_goes_from_enqueue_to_completed(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue(payload='{"b": 1, "a": 2.0}', priority=1)
        assert await deployment.status(job_id) == "Queued"

        job = await broker.dequeue()
        assert job is not None
        assert (job.id, job.payload, job.status, job.priority) == (job_id, '{"a":2.0,"b":1}', "Queued", 1)
        assert await deployment.status(job_id) == "running"
        assert [member[:37] for member, _ in await deployment.running()] == [f"{job_id}:"]

        assert await broker.complete(job_id)
        assert await deployment.status(job_id) == "completed"
        assert await deployment.running() == []
        assert await broker.dequeue() is None


async def test_failed_job_is_retried_and_then_dead_lettered(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue(max_retries=1, delay=1)
        assert await broker.dequeue() is not None
        assert await broker.fail(job_id)
        assert await deployment.status(job_id) == "Queued"

        again = await broker.dequeued()
        assert (again.id, again.retry_count, again.error_message) == (job_id, 1, "boom")
        assert await broker.fail(job_id, "bust")
        assert await deployment.status(job_id) == "failed"
        assert await deployment.redis.llen("Stackduck:dlq:mail") == 1
        assert await deployment.redis.get("Stackduck:dlq:mail:count") == b"1"


async def test_consumer_gets_what_waits_and_what_comes(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        first = await broker.enqueue()
        stream = broker.client.consume("mail")
        message = await stream.read()
        assert (message.job.id, message.notification_type) == (first, "ExistingJob")
        second = await broker.enqueue()
        message = await stream.read()
        assert (message.job.id, message.notification_type) == (second, "NewJob")
        assert await broker.complete(first)
        assert await broker.complete(second)
        stream.cancel()


async def test_completing_works_after_the_cache_has_expired_and_at_another_broker(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        job_id = await first.enqueue()
        assert await first.dequeue() is not None
        await deployment.redis.delete(f"Stackduck:job:{job_id}")

        assert await second.complete(job_id)
        assert await deployment.status(job_id) == "completed"
        assert await deployment.running() == []
        assert await first.complete(job_id), "completing it twice is a yes"


async def test_retry_of_an_unknown_job_is_no_success(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()

        assert not await broker.retry("018f0000-0000-4000-8000-000000000001")
        assert not await broker.complete("018f0000-0000-4000-8000-000000000001")


async def test_retry_has_no_limit_and_counts(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue(max_retries=0, delay=1)
        assert await broker.dequeue() is not None

        assert await broker.retry(job_id, "once more")
        row = await deployment.row(job_id)
        assert (row["status"], row["retry_count"], row["error_message"]) == ("Queued", 1, "once more")


async def test_what_is_rounded_is_shown_counted_and_logged_once(servers: Servers) -> None:
    async def look_at_what_is_rounded(deployment: Deployment) -> None:
        broker = await deployment.broker()
        spread = RetryPolicy(EXPONENTIAL, 30_000, 2_000, 3_600_000, jitter_permille=100)
        exact = TaskSpec(new_id(), "mail", queue="stackduck", priority=200)
        rounded = [
            TaskSpec(new_id(), "mail", queue="stackduck", priority=230),
            TaskSpec(new_id(), "mail", queue="stackduck", retry=spread),
        ]
        await broker.ask(Submit((exact, *rounded)))

        assert broker.backend.store_measures().events["rounded"] == 2
        assert not broker.backend.capabilities.priorities
        assert not broker.backend.capabilities.jitter
        views = [await broker.ask(GetTask(each.task_id)) for each in rounded]
        assert [view.priority for view in views if isinstance(view, TaskView)] == [200, 150]
        assert [view.retry.jitter_permille for view in views if isinstance(view, TaskView)] == [0, 0]

    with logged("warning") as log:
        async with deployed(servers) as deployment:
            await look_at_what_is_rounded(deployment)
        assert len(log.lines("rounded")) == 1


async def test_payload_is_refused_for_a_nul_and_not_for_text_that_looks_like_one(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        for payload in (r'"C:\\u0000dir"', r'"\\\\u0000"'):
            await broker.enqueue(payload=payload)
            assert (await broker.dequeued()).payload == payload
        for payload in (r'"\u0000"', r'"\\\u0000"'):
            answer = await broker.client.duck(duck.EnqueueJobRequest(job_type="mail", payload=payload))
            assert not answer.success
