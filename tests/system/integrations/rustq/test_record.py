"""What the record in Redis answers workers that ask out of turn, or may not ask everything."""

import uuid

from tests.system.integrations.rustq.places import Deployment, ended, serving
from tq.integrations.rustq import AsyncQueue, Claim, End, Job, JobStatus, Verdict
from tq.integrations.rustq.redis_storage import RedisStorage


def claim(job_id: str, retry_count: int) -> Claim:
    return Claim(Job(job_id, "work", b"1", retry_count=retry_count), b"{}", is_redelivered=False)


async def test_a_copy_from_before_a_retry_stays_stale_when_the_retry_is_handed_back(
    deployment: Deployment,
) -> None:
    storage, job_id = RedisStorage(deployment.redis_url), str(uuid.uuid4())
    assert await storage.begin_jobs([claim(job_id, 0)], "first") == [Verdict.RUN]
    await storage.end_jobs([End(job_id, JobStatus.PENDING, next_retry=1)], "first")
    assert await storage.begin_jobs([claim(job_id, 1)], "first") == [Verdict.RUN]
    await storage.end_jobs([End(job_id, JobStatus.PENDING)], "first")

    assert await storage.begin_jobs([claim(job_id, 0)], "second") == [Verdict.STALE]
    assert await storage.begin_jobs([claim(job_id, 1)], "second") == [Verdict.RUN]
    await storage.close()


async def test_lease_renewed_after_its_attempt_does_not_block_the_next(deployment: Deployment) -> None:
    storage, job_id = RedisStorage(deployment.redis_url), str(uuid.uuid4())
    assert await storage.begin_jobs([claim(job_id, 0)], "first") == [Verdict.RUN]
    await storage.end_jobs([End(job_id, JobStatus.PENDING, next_retry=1)], "first")
    await storage.renew_leases([job_id], "first")

    assert await storage.begin_jobs([claim(job_id, 1)], "second") == [Verdict.RUN]
    await storage.close()


async def test_a_worker_whose_user_may_not_ask_redis_how_it_is_runs_jobs(deployment: Deployment) -> None:
    async with deployment.stores() as (redis, _):
        await redis.acl_setuser(
            "plain",
            enabled=True,
            passwords="+word",
            keys=["*"],
            channels=["*"],
            categories=["+@all"],
            commands=["-info"],
        )
        url = deployment.redis_url.replace("redis://", "redis://plain:word@")
        async with AsyncQueue(deployment.name, url, deployment.amqp_url) as queue:
            job_id = await queue.add("work", 1)

            async def work(_: object) -> None: ...

            async with serving(queue, work=work):
                await ended(queue, job_id)
            (problem,) = await queue.storage.health_check()
            assert "cannot check" in problem
