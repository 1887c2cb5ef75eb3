"""`tq-admin rustq adopt`: a deployment's jobs become the broker's, once, whatever happens on the way."""

import asyncio
import json
import subprocess
import time
import uuid
from typing import Any

from lab.processes import program
from tests.support.admin import Admin
from tests.support.waiting import DEADLINE_S
from tests.system.integrations.rustq import rust
from tests.system.integrations.rustq.places import Deployment, Place, Seen, ended, serving
from tq.integrations.rustq import BackoffStrategy, JobOptions, JobStatus


def adopt(deployment: Deployment, broker: str, *options: str) -> Any:
    return Admin(broker).document(
        *("rustq", "adopt", deployment.name, "--types", deployment.name, *options),
        *("--redis-url", deployment.redis_url, "--amqp-url", deployment.amqp_url),
    )


def body_of(deployment: Deployment, **changes: object) -> bytes:
    """A document of Rust's of a type of this test's own, as documents do not name their queue."""
    document = json.loads(rust.PRODUCED) | {"id": str(uuid.uuid4()), "job_type": deployment.name} | changes
    return json.dumps(document, separators=(",", ":")).encode()


async def fill(deployment: Deployment) -> dict[str, str]:
    """A deployment with something of everything. name -> job id."""
    ids: dict[str, str] = {}
    now_s = int(time.time())
    jobs: dict[str, dict[str, Any]] = {
        "ready": {},
        "retrying": {
            "retry_count": 1,
            "updated_at": now_s,
            "backoff": {"Fixed": {"secs": 3600, "nanos": 0}},
        },
        "failed": {"retry_count": 3, "last_error": "Handler error: no"},
        "completed": {"created_at": now_s - 50, "updated_at": now_s - 20, "retry_count": 2},
        "cancelled": {},
        "acked late": {},
        "processing": {},
    }
    async with deployment.queue() as queue, deployment.stores() as (redis, channel):
        for name, changes in jobs.items():
            body = body_of(deployment, **changes)
            ids[name] = json.loads(body)["id"]
            await rust.store_job(redis, body)
            if name in ("ready", "acked late"):
                await rust.push(channel, deployment.name, body)
        await rust.update_status(redis, ids["failed"], "Failed")
        await rust.update_status(redis, ids["completed"], "Completed")
        await rust.update_status(redis, ids["acked late"], "Completed")
        await rust.update_status(redis, ids["cancelled"], "Cancelled")
        await rust.update_status(redis, ids["processing"], "Processing")
        await rust.push(channel, deployment.name, b"no job")
        ids["added"] = await queue.add(
            deployment.name, {"n": 1}, JobOptions(priority="high", max_retries=7, timeout=9)
        )
        ids["late"] = await queue.add(
            deployment.name, {"n": 2}, JobOptions(delay="1h", backoff=BackoffStrategy.fixed(9))
        )
    return ids


async def test_a_dry_run_counts_and_changes_nothing_and_the_run_moves_everything_once(
    deployment: Deployment, broker: str
) -> None:
    ids = await fill(deployment)
    moved = {
        "messages": 4,
        "moved": 8,
        "already_there": 0,
        "waiting": 2,
        "failed": 1,
        "completed": 2,
        "cancelled": 1,
        "ended_messages": 1,
        "unreadable": 1,
        "processing_left": 1,
        "broken_left": 0,
    }

    counted = await asyncio.to_thread(adopt, deployment, broker, "--dry-run")
    assert {name: counted[name] for name in moved} == moved
    assert counted["dry_run"] is True

    first = await asyncio.to_thread(adopt, deployment, broker)
    assert {name: first[name] for name in moved} == moved
    foreseen = await asyncio.to_thread(adopt, deployment, broker, "--dry-run")
    second = await asyncio.to_thread(adopt, deployment, broker)
    assert foreseen == second | {"dry_run": True}
    assert (second["moved"], second["messages"], second["unreadable"]) == (0, 1, 1)
    kept = Admin(broker).document("status", ids["completed"])
    assert (kept["status"], kept["retry_count"]) == ("completed", 2)
    assert kept["created_at"] < kept["ended_at"]
    assert Admin(broker).document("status", ids["failed"])["status"] == "dead_letter"
    await look(Place(deployment.name, f"tq://{broker}", ""), deployment, ids)


async def look(place: Place, deployment: Deployment, ids: dict[str, str]) -> None:
    """The same queue, its URL changed."""
    async with place.queue() as queue:
        statuses = {name: await queue.get_job_status(job_id) for name, job_id in ids.items()}
        assert statuses == {
            "ready": JobStatus.PENDING,
            "retrying": JobStatus.PENDING,
            "failed": JobStatus.FAILED,
            "completed": JobStatus.COMPLETED,
            "cancelled": JobStatus.CANCELLED,
            "acked late": JobStatus.COMPLETED,
            "processing": None,
            "added": JobStatus.PENDING,
            "late": JobStatus.PENDING,
        }
        failed = await queue.get_job(ids["failed"])
        assert failed is not None and failed.last_error == "Handler error: no"
        added = await queue.get_job(ids["added"])
        assert added is not None
        assert (added.max_retries, added.additions.priority, added.additions.timeout_ms) == (7, 200, 9_000)
        seen = Seen()

        async def work(data: object) -> None:
            await seen(data)

        async with serving(queue, **{deployment.name: work}):  # type: ignore[arg-type]
            await ended(queue, ids["ready"])
            await ended(queue, ids["added"])
        assert len(seen.data) == 2
        assert await queue.get_job_status(ids["late"]) is JobStatus.PENDING
        assert await queue.get_job_status(ids["retrying"]) is JobStatus.PENDING


async def test_jobs_that_no_task_can_be_are_left_and_named(deployment: Deployment, broker: str) -> None:
    odd = f"{deployment.name}\tmail"
    waiting, ended = (json.loads(body_of(deployment))["id"] for _ in range(2))

    async with deployment.queue(), deployment.stores() as (redis, channel):
        for body in (body_of(deployment, id=waiting, job_type=odd), body_of(deployment)):
            await rust.store_job(redis, body)
            await rust.push(channel, deployment.name, body)
        await rust.store_job(redis, body_of(deployment, id=ended, job_type=odd))
        await rust.update_status(redis, ended, "Failed")
    types = ("--types", f"{deployment.name},{odd}")
    dry = json.loads((await run_adopt(deployment, broker, deployment.name, *types, "--dry-run")).out)
    done = json.loads((await run_adopt(deployment, broker, deployment.name, *types)).out)
    for counted in (dry, done):
        assert (counted["moved"], counted["refused_left"]) == (1, 2)
        assert counted["refused_jobs"].keys() == {waiting, ended}
        assert "no control characters" in counted["refused_jobs"][waiting]
    again = json.loads((await run_adopt(deployment, broker, deployment.name, *types)).out)
    assert (again["messages"], again["refused_left"]) == (1, 2), "its message is still there"


async def run_adopt(deployment: Deployment, broker: str, queue: str, *options: str) -> Any:
    """Without the types, which documents do not tell of their queue."""
    return await asyncio.to_thread(
        Admin(broker).run,
        *("rustq", "adopt", queue, *options, "--format", "json"),
        *("--redis-url", deployment.redis_url, "--amqp-url", deployment.amqp_url),
    )


async def test_jobs_of_another_queue_stay_there_and_are_reported(deployment: Deployment, broker: str) -> None:
    own, other = f"{deployment.name}-own", f"{deployment.name}-other"

    async with deployment.queue(), deployment.stores() as (redis, channel):
        for job_type, has_message in ((own, True), (own, False), (other, False)):
            body = body_of(deployment, job_type=job_type)
            await rust.store_job(redis, body)
            if has_message:
                await rust.push(channel, deployment.name, body)
    done = await run_adopt(deployment, broker, deployment.name)
    assert done.exit_code == 0, done.errors
    counted = json.loads(done.out)
    assert (counted["moved"], counted["waiting"]) == (2, 1)
    assert other in done.errors and "--types" in done.errors
    again = json.loads(
        (await run_adopt(deployment, broker, deployment.name, "--types", f"{own},{other}")).out
    )
    assert (again["moved"], again["already_there"]) == (1, 2)


async def test_a_queue_that_is_not_there_is_refused(deployment: Deployment, broker: str) -> None:
    done = await run_adopt(deployment, broker, deployment.name + "-mistyped")
    assert (done.exit_code, done.out) == (1, "")
    assert "RabbitMQ has no queue" in done.errors


async def test_a_queue_with_workers_is_left_alone_unless_asked_twice(
    deployment: Deployment, broker: str
) -> None:
    async with deployment.queue() as queue:
        last = await queue.add("work", 1)

        async def work(_: object) -> None: ...

        async with serving(queue, work=work):
            await ended(queue, last)
            done = await asyncio.to_thread(
                Admin(broker).run,
                *("rustq", "adopt", deployment.name),
                *("--redis-url", deployment.redis_url, "--amqp-url", deployment.amqp_url),
            )
        assert done.exit_code == 1
        assert "consumers are connected" in done.errors


def test_stores_that_cannot_be_reached_end_it_with_exit_code_3(deployment: Deployment, broker: str) -> None:
    done = Admin(broker).run(
        *("rustq", "adopt", deployment.name, "--types", "mail", "--redis-url", "redis://127.0.0.1:1"),
        *("--amqp-url", deployment.amqp_url),
    )
    assert done.exit_code == 3
    assert "Redis cannot be reached" in done.errors

    command = (program("tq-admin"), "rustq", "adopt", deployment.name, "--redis-url", deployment.redis_url)
    ended = subprocess.run(
        [*command, "--broker-addr", broker, "--amqp-url", "amqp://127.0.0.1:1"],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert ended.returncode == 3
    assert "RabbitMQ cannot be reached" in ended.stderr
    assert all(line.startswith("tq-admin: ") for line in ended.stderr.splitlines()), ended.stderr


async def test_a_completed_job_keeps_its_result(deployment: Deployment, broker: str) -> None:
    async with deployment.queue() as queue, serving(queue, **{deployment.name: str}):
        await ended(queue, job_id := await queue.add(deployment.name, 7))

    await asyncio.to_thread(adopt, deployment, broker)

    async with Place(deployment.name, f"tq://{broker}", "").queue() as queue:
        assert await queue.get_job_result(job_id) == "7"
