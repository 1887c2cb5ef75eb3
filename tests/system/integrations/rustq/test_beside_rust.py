"""Rust workers run every message, so recovery republishes exactly the jobs that have none."""

import asyncio
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from redis.asyncio import Redis

from lab.servers import RedisServer
from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tests.system.integrations.rustq import rust
from tests.system.integrations.rustq.places import Deployment, FirstStorage, Seen, ended, serving
from tq.integrations.rustq import BackoffStrategy, JobOptions, JobStatus, WorkerOptions
from tq.integrations.rustq.rabbitmq import recovery
from tq.integrations.rustq.rabbitmq.recovery import Recovery

ONE_SLOT = WorkerOptions(concurrency=1)
DAY_S = 86_400
CHECKS = 8
"""Together they take longer than the `impatient` CONFIRM_MS."""


@pytest.fixture(scope="module")
def redis_server() -> Iterator[RedisServer]:
    """Other tests leave jobs Processing, which look like those of a busy Rust worker."""
    with RedisServer() as server:
        yield server


@pytest.fixture(autouse=True)
def rust_workers_never_stall(impatient: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "STALLED_MS", recovery.HELD_MS)


class Gate(Seen):
    """A handler that does not return until it is opened."""

    def __init__(self) -> None:
        super().__init__()
        self.opened = asyncio.Event()

    async def __call__(self, data: object) -> None:
        await super().__call__(data)
        await self.opened.wait()


class Site:
    """A queue with a job type of its own, because jobs from Rust are recovered by type."""

    def __init__(self, deployment: Deployment, suffix: str = "") -> None:
        self.name = deployment.name + suffix
        self.place = Deployment(self.name, deployment.redis_server, deployment.rabbit_server)

    @asynccontextmanager
    async def python(self, seen: Seen, **options: object) -> AsyncIterator[None]:
        async with (
            self.place.queue(**options) as queue,
            serving(queue, ONE_SLOT, **{self.name: seen.__call__}),
        ):
            try:
                yield
            finally:
                if isinstance(seen, Gate):
                    seen.opened.set()

    def rust(self, seen: Seen):
        return rust.working(self.place.redis_url, self.place.amqp_url, self.name, seen)

    async def add_in_rust(self, many: Iterable[object], job_type: str = "") -> list[str]:
        async with self.place.stores() as (redis, channel):
            return [await rust.add(redis, channel, self.name, job_type or self.name, data) for data in many]

    async def add(self, many: Iterable[object], **options: object) -> list[str]:
        async with self.place.queue() as queue:
            return await queue.add_many(self.name, many, JobOptions(**options))

    async def waiting(self, suffix: str = "") -> int:
        async with self.place.stores() as (_, channel):
            return (await rust.declare_main(channel, self.name + suffix)).declaration_result.message_count

    async def has_waiting(self, count: int, suffix: str = "") -> None:
        async def is_so() -> bool:
            return await self.waiting(suffix) == count

        await async_wait_until(is_so, what=f"{count} messages in {self.name}{suffix}", every=0.05)

    async def completed(self, ids: Iterable[str]) -> None:
        async with self.place.queue() as queue:
            for job_id in ids:
                await ended(queue, job_id)


class Checks:
    """Counts the recovery checks of all workers."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._counts: Counter[Recovery] = Counter()
        check = Recovery.check

        async def counted(worker: Recovery) -> None:
            await check(worker)
            self._counts[worker] += 1

        monkeypatch.setattr(Recovery, "check", counted)

    async def passed(self, site: Site, workers: int = 1) -> None:
        """Return when each worker has made enough checks to republish whatever it takes for lost."""

        def is_so() -> bool:
            counts = [count for worker, count in self._counts.items() if worker._names.main == site.name]
            return sum(count > CHECKS for count in counts) >= workers

        self._counts.clear()
        await async_wait_until(is_so)


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> Checks:
    return Checks(monkeypatch)


@pytest.mark.parametrize("workers", [1, 3])
async def test_the_first_python_workers_duplicate_nothing(
    deployment: Deployment, checks: Checks, workers: int
) -> None:
    site, python, in_rust = Site(deployment), Gate(), Seen()
    ids = await site.add(range(12), timeout=30)
    ids += await site.add(range(12, 16), priority="high")
    ids += await site.add(range(16, 20), priority="low")
    ids += await site.add(range(20, 24), delay="10ms")
    await site.has_waiting(16)

    async with AsyncExitStack() as stack:
        for _ in range(workers):
            await stack.enter_async_context(site.python(python))
        await python.count(workers)
        await checks.passed(site, workers)
        for suffix, count in (("", 16), (".tq.high", 4), (".tq.low", 4)):
            await site.has_waiting(count - workers, suffix)
        async with site.rust(in_rust):
            await in_rust.count(16 - workers)
            python.opened.set()
            await site.completed(ids)

    assert sorted(python.data + in_rust.data) == list(range(24))


async def test_a_delayed_job_that_a_busy_python_worker_has_prefetched_is_not_republished(
    deployment: Deployment, checks: Checks
) -> None:
    site, python = Site(deployment), Gate()
    await site.add(["busy"], priority="high")
    async with site.python(python):
        await python.count(1)
        await site.add(["delayed"], delay="10ms")
        await checks.passed(site)
        await checks.passed(site)
        assert await site.waiting() == 0


async def test_jobs_that_a_rust_worker_prefetched_from_a_deleted_queue_run_once(
    deployment: Deployment, checks: Checks
) -> None:
    site, python, in_rust = Site(deployment), Gate(), Gate()
    await site.add(["busy"])
    async with site.python(python), deployment.stores() as (_, channel):
        await python.count(1)
        async with site.rust(in_rust):
            ids = await site.add(range(3), timeout=30) + await site.add_in_rust(range(3, 6))
            await in_rust.count(1)
            await site.has_waiting(0)
            await channel.queue_delete(site.name)
            python.opened.set()
            await site.completed(await site.add(["reconnected"], priority="low"))
            await checks.passed(site)
            in_rust.opened.set()
            await site.completed(ids)

    assert sorted(in_rust.data) == list(range(6))
    assert python.data == ["busy", "reconnected"]


async def test_jobs_of_a_rust_worker_that_died_with_its_queue_are_recovered(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recovery, "STALLED_MS", 200)
    site, python, in_rust = Site(deployment), Gate(), Gate()
    await site.add(["busy"])
    async with site.python(python), deployment.stores() as (_, channel):
        await python.count(1)
        async with site.rust(in_rust):
            ids = await site.add_in_rust(range(3))
            await in_rust.count(1)
        await channel.queue_delete(site.name)
        python.opened.set()
        await site.completed(ids)

    assert Counter(python.data) == Counter(["busy", 0, 1, 2])


async def test_deleting_one_priority_queue_republishes_only_its_jobs(
    deployment: Deployment, checks: Checks
) -> None:
    site, python = Site(deployment), Gate()
    await site.add(["busy"], priority="high")
    async with site.python(python), deployment.stores() as (_, channel):
        await python.count(1)
        await site.add(range(5), priority="low")
        await site.add(range(3))
        await site.add_in_rust(range(3))
        await channel.queue_delete(f"{site.name}.tq.low")
        await site.has_waiting(4, ".tq.low")
        await checks.passed(site)
        await site.has_waiting(5)  # The worker has prefetched one of each.


async def test_adding_a_waiting_job_again_publishes_nothing(deployment: Deployment) -> None:
    job_id = str(uuid.uuid4())
    async with deployment.queue() as queue:
        for _ in range(3):
            await queue.add("work", 1, job_id=job_id)

    assert await Site(deployment).waiting() == 1


async def test_a_lost_connection_republishes_nothing(deployment: Deployment, checks: Checks) -> None:
    site, other, python = Site(deployment), Site(deployment, "-other"), Seen()
    await other.add_in_rust(["foreign"], site.name)
    async with deployment.queue() as queue, serving(queue, **{site.name: python.__call__}) as worker:
        await site.completed(await site.add(["before"]))
        await worker._engine._link.drop()
        await site.completed(await site.add(["after"]))
        await checks.passed(site)

    assert python.data == ["before", "after"]


# A restart takes seconds, so each of these generators runs up to its `yield` before the same one.


async def behind_busy_workers(site: Site, checks: Checks, workers: int = 3, **options: object):
    python, in_rust = Gate(), Seen()
    ids = await site.add(range(-workers, 0), priority="high")
    async with AsyncExitStack() as stack:
        for _ in range(workers):
            await stack.enter_async_context(site.python(python, **options))
        await python.count(workers)
        ids += await site.add_in_rust(range(10)) + await site.add(range(10, 20))
        yield
        ids += await site.add_in_rust(range(20, 25))
        await site.has_waiting(25 - workers)
        await checks.passed(site, workers)
        async with site.rust(in_rust):
            python.opened.set()
            await site.completed(ids)
            await site.has_waiting(0)
    assert sorted(python.data + in_rust.data) == list(range(-workers, 25))


def with_a_storage_of_the_first_release(site: Site, checks: Checks):
    return behind_busy_workers(site, checks, 1, storage=FirstStorage(site.place.redis_url))


async def with_no_worker_connected(site: Site, checks: Checks):
    python, other = Seen(), Site(site.place, "-other")
    async with site.python(python):
        await site.completed(await site.add([0]))
    ids = await site.add_in_rust([1, 2])
    (unhandled,) = await other.add_in_rust(["of another type"])
    async with other.place.queue() as queue:
        foreign = await queue.add(site.name, "of another queue")
        yield
        async with site.python(python):
            await site.completed(ids)
            await checks.passed(site)
        assert {await queue.get_job_status(each) for each in (unhandled, foreign)} == {JobStatus.PENDING}
    assert sorted(python.data) == [0, 1, 2]


async def in_a_retry_queue_of_rust(site: Site, checks: Checks):
    python = Seen()
    async with site.python(python):
        await site.completed(await site.add([0]))
    ids = await site.add([1], backoff=BackoffStrategy.fixed(5))
    async with site.place.stores() as (redis, channel):
        await rust.work_off(redis, channel, site.name, fails=True)
    yield
    async with site.python(python):
        await site.completed(ids)
    assert python.data == [0, 1]


async def prefetched_by_a_rust_worker_that_goes_on(site: Site, checks: Checks):
    python, in_rust = Gate(), Gate()
    await site.add(["busy"])
    async with site.python(python):
        await python.count(1)
        async with site.rust(in_rust):
            ids = await site.add_in_rust(range(5))
            await in_rust.count(1)
            await site.has_waiting(0)
            yield
            python.opened.set()
            await site.completed(await site.add(["reconnected"]))
            await checks.passed(site)
            in_rust.opened.set()
            await site.completed(ids)
    assert sorted(in_rust.data) == list(range(5))
    assert python.data == ["busy", "reconnected"]


async def with_a_rust_worker_that_is_back_first(site: Site, checks: Checks):
    python, in_rust = Seen(), Gate()
    async with site.python(python):
        await site.completed(await site.add([0]))
    ids = await site.add_in_rust([1, 2]) + await site.add([3, 4], timeout=30)
    yield
    async with site.rust(in_rust):
        ids += await site.add_in_rust([5, 6])
        await in_rust.count(1)
        async with site.python(python):
            await checks.passed(site)
            in_rust.opened.set()
            await site.completed(ids)
            await checks.passed(site)
    assert sorted(python.data + in_rust.data) == list(range(7))


async def with_documents_that_the_restart_did_not_orphan(site: Site, checks: Checks):
    python, now_s = Seen(), int(time.time())
    # Its time of creation is after the disconnection, however late the worker notices that.
    refused = rust.new_job(site.name, "refused", now_s)._replace(created_at=now_s + DAY_S)
    purged = rust.new_job(site.name, "purged", now_s - 90 * DAY_S)
    recent = rust.new_job(site.name, "recent", now_s - 6 * DAY_S)
    retried = rust.new_job(site.name, "retried", now_s - 90 * DAY_S)._replace(retry_count=1, updated_at=now_s)
    async with site.python(python), Redis.from_url(site.place.redis_url) as redis:
        await site.completed(await site.add(["first"]))
        await checks.passed(site)
        for job in (refused, purged, recent, retried):
            await rust.store_job(redis, rust.write(job))
        with logged("warning") as log:
            yield
            await site.completed([recent.id, retried.id])
            await checks.passed(site)
        assert sorted(python.data) == ["first", "recent", "retried"]
        named = [set(line["task_ids"]) for line in log.lines("left_pending")]
        assert {refused.id, purged.id} in named

        async with site.place.stores() as (_, channel):
            await channel.queue_delete(site.name)
        await site.completed([refused.id, purged.id])
    assert sorted(python.data) == ["first", "purged", "recent", "refused", "retried"]


async def test_every_job_runs_once_after_a_restart_of_rabbitmq(
    deployment: Deployment, checks: Checks
) -> None:
    scenarios = (
        prefetched_by_a_rust_worker_that_goes_on,
        behind_busy_workers,
        with_a_storage_of_the_first_release,
        with_no_worker_connected,
        in_a_retry_queue_of_rust,
        with_a_rust_worker_that_is_back_first,
        with_documents_that_the_restart_did_not_orphan,
    )
    async with AsyncExitStack() as stack:
        runs = [each(Site(deployment, f"-{each.__name__}"), checks) for each in scenarios]
        for run in runs:
            stack.push_async_callback(run.aclose)
            await anext(run)
        await asyncio.to_thread(deployment.rabbit_server.kill)
        await asyncio.to_thread(deployment.rabbit_server.start)
        for run in runs:
            await anext(run, None)
