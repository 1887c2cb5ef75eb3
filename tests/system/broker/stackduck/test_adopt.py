"""`tq-admin stackduck adopt` and `check`, run as commands."""

import asyncio
import json
import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from lab.processes import TCP_ONLY, broker_address, program
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck import rust
from tests.system.broker.stackduck.pace import EXPIRING
from tests.system.broker.stackduck.serving import Deployment, Servers, admin, deployed
from tq.client.aio.client import AsyncClient
from tq.messages import ForgetMany
from tq.model.ids import from_text


async def deployment_of_every_kind(deployment: Deployment) -> dict[str, str]:
    """One job of each kind; ids by kind."""
    broker = await deployment.broker(EXPIRING)
    ids = {"completed": await broker.enqueue(), "dead": await broker.enqueue(priority=2)}
    assert await broker.complete((await broker.dequeued()).id)
    assert await broker.fail((await broker.dequeued()).id, "it broke")
    await broker.stop()
    deployment.brokers.clear()
    ids["running"] = await rust.enqueue(deployment, "slow", priority=3)
    assert await rust.dequeue(deployment, "slow") is not None
    ids["queued"] = await rust.enqueue(deployment, priority=1)
    ids["scheduled"] = await rust.enqueue(deployment, scheduled_at="2099-01-01T00:00:00Z")
    ids["orphan"] = await rust.enqueue(deployment, "lost")
    await deployment.redis.delete("Stackduck:queue:lost")
    ids["redis_only"] = await rust.enqueue(deployment, "norow")
    await deployment.sql("DELETE FROM jobs WHERE id = $1", ids["redis_only"])
    await deployment.redis.zadd("Stackduck:queue:mail", {b"\xffno job": 5})
    return ids


COUNTS = {
    "queue": 2,
    "running": 1,
    "orphan_rows": 1,
    "redis_only": 1,
    "dead_letters": 1,
    "history": 1,
    "unreadable": 1,
    "refused": 0,
    "refused_jobs": {},
}


async def test_deployment_is_adopted_once_with_every_count(servers: Servers, tmp_path: Path) -> None:
    async with deployed(servers) as deployment:
        ids = await deployment_of_every_kind(deployment)
        before = (await deployment.queue(), await deployment.running())
        with start_broker(tmp_path, *TCP_ONLY) as native:
            address = await asyncio.to_thread(broker_address, native)
            dry = await admin(deployment, address, "stackduck", "adopt", "--dry-run")
            assert dry == {"dry_run": True, **COUNTS, "moved": 0, "already_there": 0}
            first = await admin(deployment, address, "stackduck", "adopt")
            assert first == {"dry_run": False, **COUNTS, "moved": 7, "already_there": 0}
            again = await admin(deployment, address, "stackduck", "adopt")
            assert again == {"dry_run": False, **COUNTS, "moved": 0, "already_there": 7}
            dry = await admin(deployment, address, "stackduck", "adopt", "--dry-run")
            assert dry == {"dry_run": True, **COUNTS, "moved": 0, "already_there": 7}
            assert (await deployment.queue(), await deployment.running()) == before, (
                "the stores are left as they were"
            )

            async with AsyncClient(address) as client:
                await looks_as_it_did(deployment, client, ids)
                assert await client.retry_task(ids["dead"]) == "pending"


async def looks_as_it_did(deployment: Deployment, client: AsyncClient, ids: dict[str, str]) -> None:
    by_id = {task.task_id: task.status for task in (await client.list_tasks(limit=50)).tasks}
    assert {name: by_id[each] for name, each in ids.items()} == {
        "completed": "completed",
        "dead": "dead_letter",
        "running": "pending",
        "queued": "pending",
        "scheduled": "scheduled",
        "orphan": "pending",
        "redis_only": "pending",
    }
    dead = (await client.get_task(ids["dead"])).view
    assert (dead.error, dead.retry_count, len(dead.attempts)) == ("it broke", 0, 1)
    done = (await client.get_task(ids["completed"])).view
    [row] = await deployment.sql("SELECT created_at, completed_at FROM jobs WHERE id = $1", ids["completed"])
    for found_ms, when in ((done.created_ms, row["created_at"]), (done.ended_ms, row["completed_at"])):
        assert abs(found_ms - when.timestamp() * 1000) <= 1


HISTORY = 450
"""More than two batches."""


async def test_adoption_that_is_killed_half_way_goes_on_and_keeps_every_job_as_it_ended(
    servers: Servers, tmp_path: Path
) -> None:
    async with deployed(servers) as deployment:
        await (await deployment.broker(EXPIRING)).stop()  # has made the tables
        deployment.brokers.clear()
        await deployment.sql(
            "INSERT INTO jobs (job_type, payload, status, retry_count, max_retries,"
            " error_message, completed_at)"
            " SELECT 'mail', '{}', CASE WHEN n % 3 = 0 THEN 'failed' ELSE 'completed' END, n %"
            " 2, 3, 'no', NOW()"
            f" FROM generate_series(1, {HISTORY}) AS n"
        )
        with start_broker(tmp_path, *TCP_ONLY) as native:
            address = await asyncio.to_thread(broker_address, native)
            stores = ("--redis-url", deployment.servers.redis.url, "--database-url", deployment.database_url)
            command = (program("tq-admin"), "--broker-addr", address, "stackduck", "adopt", *stores)
            async with AsyncClient(address) as client:

                async def ended() -> int:
                    stats = await client.stats()
                    return stats.completed_count + stats.dead_letter_count

                half = await asyncio.create_subprocess_exec(
                    *command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
                )
                await async_wait_until(ended)
                with suppress(ProcessLookupError):
                    half.kill()
                await half.wait()

                again = await admin(deployment, address, "stackduck", "adopt")
                assert again["moved"] + again["already_there"] == HISTORY
                assert await ended() == HISTORY
                assert (await client.stats()).dead_letter_count == HISTORY // 3


async def test_unconvertible_job_is_skipped_and_named(servers: Servers, tmp_path: Path) -> None:
    values = {
        "max_retries: 1001 is out of range; 0 to 1000": ("mail", "{}", "Queued", 1001),
        "max_retries: 5000 is out of range; 0 to 1000": ("mail", "{}", "completed", 5000),
        "task_type: ": ("%" * 200, "{}", "Queued", 3),
        "a payload that StackDuck cannot read": ("mail", '{"n":1e400}', "Queued", 3),
        "times and numbers that StackDuck does not write": ("odd", "{}", "Queued", 3),
        "no worker runs rows with the status 'Deferred'": ("mail", "{}", "Deferred", 3),
        "nothing": ("mail", "{}", "Queued", 3),
    }

    async with deployed(servers) as deployment:
        await (await deployment.broker(EXPIRING)).stop()  # has made the tables
        deployment.brokers.clear()
        found = {}
        for reason, row in values.items():
            [made] = await deployment.sql(
                "INSERT INTO jobs (job_type, payload, status, max_retries) VALUES ($1, $2, $3,"
                " $4) RETURNING id",
                *row,
            )
            found[str(made["id"])] = reason
        await deployment.sql(
            "UPDATE jobs SET scheduled_at = 'infinity', created_at = '-infinity', retry_count ="
            " -3, delay = 2147483647"
            " WHERE job_type = 'odd'"
        )
        with start_broker(tmp_path, *TCP_ONLY) as native:
            address = await asyncio.to_thread(broker_address, native)
            dry = await admin(deployment, address, "stackduck", "adopt", "--dry-run")
            done = await admin(deployment, address, "stackduck", "adopt")
            assert (dry["refused"], dry["refused_jobs"]) == (done["refused"], done["refused_jobs"])
            assert (done["refused"], done["moved"]) == (4, 3)
            for job_id, reason in done["refused_jobs"].items():
                assert reason.startswith(found[job_id])
            assert (await admin(deployment, address, "stackduck", "adopt"))["already_there"] == 3


async def test_adoption_into_a_full_broker_takes_what_fits_and_names_the_limit(
    servers: Servers, tmp_path: Path
) -> None:
    async with deployed(servers) as deployment:
        await (await deployment.broker(EXPIRING)).stop()  # has made the tables
        deployment.brokers.clear()
        await deployment.sql(
            "INSERT INTO jobs (job_type, payload, status) SELECT 'mail', '{}', 'Queued' FROM"
            " generate_series(1, 30)"
        )
        with start_broker(tmp_path, *TCP_ONLY, "--queue-depth-threshold", "20") as native:
            address = await asyncio.to_thread(broker_address, native)
            stores = ("--redis-url", deployment.servers.redis.url, "--database-url", deployment.database_url)
            command = (
                program("tq-admin"),
                "--broker-addr",
                address,
                "--timeout",
                "1",
                "stackduck",
                "adopt",
            )
            done = await asyncio.to_thread(
                subprocess.run, [*command, *stores], capture_output=True, text=True, check=False
            )
            assert done.returncode and "raise broker.queue_depth_threshold" in done.stderr, done
            async with AsyncClient(address) as client:
                assert (await client.stats()).pending_count == 15


def test_libraries_that_are_missing_are_named_with_how_to_install_them(tmp_path: Path) -> None:
    (tmp_path / "asyncpg.py").write_text("raise ModuleNotFoundError(\"No module named 'asyncpg'\")")
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    done = Admin().run(
        "stackduck", "check", "--redis-url", "redis://r", "--database-url", "postgres://h/d", PYTHONPATH=path
    )
    assert (done.exit_code, "pip install '.[stackduck]'" in done.errors) == (1, True), done


@pytest.mark.parametrize(
    ("redis_url", "database_url", "setting"),
    [
        ("redis://:hunter/2@r", "postgres://h/d", "redis_url"),
        ("redis://r", "postgres://duck:hunter#2@h/d", "database_url"),
    ],
)
def test_address_with_a_password_that_is_not_escaped_is_refused_and_not_shown(
    redis_url: str, database_url: str, setting: str
) -> None:
    done = Admin().run("stackduck", "check", "--redis-url", redis_url, "--database-url", database_url)
    assert done.exit_code == 1
    assert f"{setting}: " in done.errors and "%2F %23" in done.errors
    assert "hunter" not in done.errors + done.out


async def test_check_names_what_one_store_has_and_the_other_has_not(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        ids = await deployment_of_every_kind(deployment)
        await deployment.redis.rpush("Stackduck:queue:odd", "x")
        await deployment.redis.set("Stackduck:dlq:odd", "x")
        deferred = await rust.enqueue(deployment, "odd2")
        await deployment.redis.delete("Stackduck:queue:odd2")
        await deployment.sql("UPDATE jobs SET status = 'Deferred' WHERE id = $1", deferred)
        [foreign] = await deployment.sql(
            "INSERT INTO jobs (job_type, payload, status) VALUES ('mail', '[1e400]',"
            " 'completed') RETURNING id"
        )

        found = await admin(deployment, "127.0.0.1:1", "stackduck", "check", code=1)
        assert found["findings"] == {
            "rows_in_no_queue": [ids["orphan"]],
            "rows_nobody_runs": [deferred],
            "jobs_without_a_row": [ids["redis_only"]],
            "ended_but_in_redis": [],
            "more_than_once": [],
            "payloads_stackduck_cannot_read": [str(foreign["id"])],
            "changes_postgresql_lacks": [],
            "misused_keys": ["Stackduck:queue:odd (a list)", "Stackduck:dlq:odd (a string)"],
        }
        assert found["unreadable"] == 1
        await deployment.redis.delete("Stackduck:queue:odd", "Stackduck:dlq:odd")
        await deployment.sql("DELETE FROM jobs WHERE id = ANY($1)", [deferred, foreign["id"]])

        broker = await deployment.broker()

        async def put_right() -> bool:
            return len(await deployment.queue("lost")) == 1

        await async_wait_until(put_right)
        assert (await broker.dequeued()).id == ids["queued"]
        assert (await broker.dequeued("norow")).id == ids["redis_only"]
        found = await admin(deployment, "127.0.0.1:1", "stackduck", "check")
        assert not any(found["findings"].values())


async def test_purged_jobs_are_not_adopted_as_dead_letters(servers: Servers, tmp_path: Path) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        dead, kept, revived = [await broker.enqueue() for _ in range(3)]
        for _ in range(3):
            assert await broker.fail((await broker.dequeued()).id)
        assert await broker.retry(revived)
        assert await broker.complete((await broker.dequeued()).id)
        await broker.ask(ForgetMany(task_ids=(from_text(dead), from_text(revived))))
        letters = await deployment.redis.lrange("Stackduck:dlq:mail", 0, -1)
        assert [json.loads(each)["job_id"] for each in letters] == [kept]
        with start_broker(tmp_path, *TCP_ONLY) as native:
            address = await asyncio.to_thread(broker_address, native)
            assert (await admin(deployment, address, "stackduck", "adopt"))["moved"] == 1


async def test_redis_that_takes_no_writes_is_checked_and_read(servers: Servers, tmp_path: Path) -> None:
    async with deployed(servers) as deployment:
        await deployment_of_every_kind(deployment)
        await deployment.redis.replicaof("127.0.0.1", 1)
        try:
            with start_broker(tmp_path, *TCP_ONLY) as native:
                address = await asyncio.to_thread(broker_address, native)
                dry = await admin(deployment, address, "stackduck", "adopt", "--dry-run")
                assert dry == {"dry_run": True, **COUNTS, "moved": 0, "already_there": 0}
                assert "rows_in_no_queue" in str(
                    await admin(deployment, address, "stackduck", "check", code=1)
                )
        finally:
            await deployment.redis.replicaof("NO", "ONE")
