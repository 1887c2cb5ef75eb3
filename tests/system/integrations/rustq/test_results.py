"""What a handler returns is kept, and never fails its job."""

import asyncio
import uuid
from datetime import date

import pytest

from tests.system.integrations.rustq import rust
from tests.system.integrations.rustq.places import Deployment, FirstStorage, Place, ended, serving
from tq.errors import Unsupported
from tq.integrations.rustq import BadJob, JobOptions, JobStatus, Queue
from tq.integrations.rustq.engine import result_of
from tq.integrations.rustq.redis_storage import RESULT_MS
from tq.integrations.rustq.results import RESULT_BYTES_MAX

RETURNED = {
    "object": {"sent": "a@b.c"},
    "zero": 0,
    "none": None,
    "converted": [date(2030, 1, 2), b"\xff"],
    "largest": "x" * (RESULT_BYTES_MAX - 2),
    "too large": "x" * RESULT_BYTES_MAX,
    "not JSON": {"socket": object()},
}


async def look_up(key: str) -> object:
    return RETURNED[key]


@pytest.mark.parametrize("handler", [look_up, RETURNED.__getitem__], ids=["async", "blocking"])
async def test_a_result_is_kept_or_its_problem_is_named(place: Place, handler) -> None:
    async with place.queue() as queue:
        ids = dict(zip(RETURNED, await queue.add_many("work", RETURNED), strict=True))
        failed = await queue.add("work", "missing", JobOptions(max_retries=0))
        assert await queue.get_job_result(ids["object"]) is None
        async with serving(queue, work=handler):
            for job_id in ids.values():
                await ended(queue, job_id)
            await ended(queue, failed, JobStatus.FAILED)

        for key in ("object", "zero", "none", "largest"):
            assert await queue.get_job_result(ids[key]) == RETURNED[key]
        assert await queue.get_job_result(ids["converted"]) == ["2030-01-02", [255]]
        for job_id in (failed, str(uuid.uuid4()), "no such id"):
            assert await queue.get_job_result(job_id) is None
        with pytest.raises(BadJob, match=f"exceeds {RESULT_BYTES_MAX} bytes"):
            await queue.get_job_result(ids["too large"])
        with pytest.raises(BadJob, match="socket: object is not JSON"):
            await queue.get_job_result(ids["not JSON"])

    def ask_blocking() -> object:
        with Queue(place.name, place.redis_url, place.amqp_url) as blocking:
            return blocking.get_job_result(ids["object"])

    assert await asyncio.to_thread(ask_blocking) == {"sent": "a@b.c"}


async def test_a_result_has_a_key_of_its_own_that_expires(deployment: Deployment) -> None:
    async with deployment.queue() as queue, deployment.stores() as (redis, channel):
        job_id = await rust.add(redis, channel, deployment.name, "work", "object")
        document = await redis.get(f"job:data:{job_id}")
        async with serving(queue, work=look_up):
            await ended(queue, job_id)
        await queue.storage.store_results({job_id: b'"of a duplicate"'})

        assert await redis.get(f"job:data:{job_id}") == document
        assert await redis.get(f"tq:rustq:result:{job_id}") == b'{"sent":"a@b.c"}'
        assert 0 < await redis.pttl(f"tq:rustq:result:{job_id}") <= RESULT_MS


async def test_plugins_that_keep_no_results_say_so(deployment: Deployment) -> None:
    async with deployment.queue(storage=FirstStorage(deployment.redis_url)) as queue:
        async with serving(queue, work=look_up):
            await ended(queue, job_id := await queue.add("work", "object"))

        with pytest.raises(Unsupported, match="FirstStorage keeps no results"):
            await queue.get_job_result(job_id)
    with pytest.raises(Unsupported, match="engine object keeps no results"):
        await result_of(object(), job_id)
