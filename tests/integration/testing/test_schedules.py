"""Schedules through the App, workers and tq-admin, on the in-memory broker's virtual clock."""

import asyncio
from datetime import timedelta, timezone

import pytest

from tests.integration.worker.harness import working
from tests.support.admin import Admin
from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tq import App, AsyncClient, BadRequest, PayloadTooLarge, ScheduleNotFound, Task
from tq.schedules.rules import check_schedule
from tq.worker.link.periodic import PeriodicSubmitter

app = App()


@app.task(name="report")
def report(account: object) -> object:
    return account


def periodic_app(decorator="every", *timing, **options):
    found = App()

    @getattr(found, decorator)(*timing, name="sweep", **options)
    async def sweep() -> None: ...

    return found


def statuses(tq_app):
    return [each.status for each in tq_app.tasks()]


def test_schedule_is_set_paused_triggered_and_deleted(tq_app):
    first = app.schedules.set("r", report.s(1), every="1h").next_run_at
    tq_app.advance("59m")
    assert app.schedules.set("r", report.s(2), every="1h").next_run_at == first
    assert tq_app.drain() == []
    tq_app.advance("1m")
    assert [each.result for each in tq_app.drain()] == [2]
    (found,) = app.schedules.list()
    assert (found.last_run_at, found.next_run_at) == (first, first + timedelta(hours=1))
    assert found.runs[0].status == "completed"

    assert app.schedules.pause("r").next_run_at is None
    tq_app.advance("3h")
    handle = app.schedules.trigger("r")
    assert not app.schedules.resume("r").paused
    tq_app.advance("1m")
    assert len(tq_app.drain()) == 1
    assert handle.result(5) == 2

    assert (app.schedules.delete("r"), app.schedules.delete("r")) == (True, False)
    tq_app.advance("3h")
    assert tq_app.drain() == []
    for method in (app.schedules.get, app.schedules.pause, app.schedules.trigger):
        with pytest.raises(ScheduleNotFound, match="'r'"):
            method("r")


def test_sending_a_task_does_not_start_the_apps_schedules(tq_app):
    served = periodic_app("cron", "@hourly")
    served.client.ping()
    tq_app.advance("2h")
    assert tq_app.drain() == []
    assert [each.name for each in served.schedules.list()] == ["sweep"]
    tq_app.advance("1h")
    assert len(tq_app.drain()) == 1


async def test_async_methods_and_paging(tq_app):
    names = [f"r{number:03}" for number in range(101)]
    await asyncio.gather(*(app.schedules.aset(name, report.s(1), cron="@daily") for name in names))
    assert [each.name for each in await app.schedules.alist()] == names
    assert (await app.schedules.apause("r001")).paused
    assert not (await app.schedules.aresume("r001")).paused
    handle = await app.schedules.atrigger("r001")
    assert (await app.schedules.aget("r001")).runs[0].task_id == handle.id
    assert await app.schedules.adelete("r001")
    await tq_app.aclose()


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ["pending"]),
        ({"missed": "all"}, ["pending"] * 3),
        ({"missed": "skip"}, ["expired", "expired", "pending"]),
        ({"missed": "all", "overlap": "skip"}, ["pending"]),
        ({"expires": "10s"}, ["expired", "expired", "pending"]),
    ],
)
def test_policies_while_no_worker_takes_the_runs(tq_app, options, expected):
    tq_app.serve(periodic_app("every", "30s", **options))
    for _ in range(3):
        tq_app.advance("30s")
    assert statuses(tq_app) == expected


@pytest.mark.parametrize(("missed", "expected"), [("once", 1), ("skip", 0), ("all", 1_000)])
def test_policies_after_an_outage(tq_app, missed, expected):
    first = app.schedules.set("r", report.s(1), every="10m", missed=missed).next_run_at
    tq_app.advance(timedelta(minutes=10 * 5_000 + 5))
    assert tq_app.client.list_tasks(status="pending", limit=1).total == expected
    assert app.schedules.get("r").last_run_at == first + timedelta(minutes=10 * 4_999)


@pytest.mark.parametrize(
    ("options", "example"),
    [
        ({"cron": "0 25 * * *"}, "'0 3 * * *'"),
        ({"cron": "@daily", "tz": "Paris"}, "Europe/Paris"),
        ({"cron": "@daily", "tz": None}, "Europe/Paris"),
        ({"cron": 5}, "'0 3 * * *'"),
        ({"every": "10ms"}, "'30s'"),
        ({"every": "often"}, "5m"),
        ({"every": "1m", "overlap": "no"}, 'overlap="skip"'),
        ({"every": "1m", "missed": "never"}, 'missed="skip"'),
    ],
)
def test_bad_schedule_fails_where_it_is_written_with_an_example(tq_app, options, example):
    with pytest.raises(BadRequest) as at_run_time:
        app.schedules.set("r", report.s(1), **options)
    (decorator, timing), *others = options.items()
    with pytest.raises(BadRequest) as at_import:
        periodic_app(decorator, timing, **dict(others))
    assert example in at_run_time.value.text
    assert example in at_import.value.text


def test_calls_that_cannot_be_scheduled_are_rejected(tq_app):
    for call, options, text in [
        (report, {"every": 5}, r"\.s\(42\)"),
        (report.s(1), {}, "either cron"),
        (report.s(1), {"every": 5, "tz": "Asia/Tokyo"}, "no time zone"),
        (report.s(1), {"evry": 5}, "no such option"),
        (report.options(delay=5).s(1), {"every": 5}, "delay"),
    ]:
        with pytest.raises(BadRequest, match=text):
            app.schedules.set("r", call, **options)
    with pytest.raises(PayloadTooLarge, match="8192"):
        app.schedules.set("r", report.s("x" * 9_000), every=5)


async def test_runs_that_a_worker_submits_itself_are_not_duplicated(tq_app):
    declaring = periodic_app("cron", "* * * * *", missed="all")
    tq_app.serve(declaring)
    old_worker = PeriodicSubmitter(declaring.definitions, lambda: AsyncClient(tq_app.address), tq_app.clock)
    for _ in range(5):
        await old_worker.submit_due()
        tq_app.advance("1m")
    assert statuses(tq_app).count("pending") == len(app.schedules.get("sweep").runs) == 5


async def test_deploys_change_and_remove_a_declared_schedule_and_lose_no_run(tq_broker):
    async def until_intervals(*expected, step_s=0):
        async def has_them():
            await asyncio.to_thread(tq_broker.advance, step_s)
            return tuple(each.every_seconds for each in await client.schedules.list()) == expected

        await async_wait_until(has_them)

    async with AsyncClient(tq_broker.address) as client:
        async with working(tq_broker, periodic_app("every", "1h")):
            await until_intervals(3600)
            with pytest.raises(BadRequest, match="declared in code"):
                await client.schedules.delete("sweep")
            with pytest.raises(BadRequest, match="declared in code"):
                await client.schedules.set("sweep", Task("other"), every=5)
            await asyncio.to_thread(tq_broker.advance, 1)
            async with working(tq_broker, periodic_app("every", "2h")):
                await until_intervals(7200)
            await until_intervals(3600, step_s=1)  # the canary is gone

        await asyncio.to_thread(tq_broker.advance, "1h")
        assert [each.status for each in (await client.schedules.get("sweep")).runs] == ["pending"]

        async with working(tq_broker, periodic_app("task")):
            await until_intervals(step_s=1)
            await client.wait_for_result((await client.list_tasks()).tasks[0].task_id, timeout=30)
        await asyncio.to_thread(tq_broker.advance, "5h")
        assert (await client.list_tasks()).total == 1

        async with working(tq_broker, periodic_app("every", "1h")):
            await until_intervals(3600)
            await asyncio.to_thread(tq_broker.advance, 0)
            assert (await client.list_tasks()).total == 2, "one run makes up for the gap"


async def test_workers_submit_the_runs_of_a_time_zone_without_a_name(tq_broker):
    served = periodic_app("cron", "@daily", tz=timezone(timedelta(hours=2)))
    async with AsyncClient(tq_broker.address) as client, working(tq_broker, served):

        async def is_submitted():
            return (await client.list_tasks(status="scheduled")).total

        await async_wait_until(is_submitted)
        assert await client.schedules.list() == []


def test_admin_commands(tq_broker):
    admin = Admin(tq_broker.address)
    assert "No schedules" in admin.run("schedules", "list").out
    created = admin.document("schedules", "set", "r", "--type", "t", "--cron", "@daily", "--tz", "Asia/Tokyo")
    assert "T15:00:00" in created["next_run_at"]
    assert admin.document("schedules", "pause", "r")["paused"]
    assert not admin.document("schedules", "resume", "r")["paused"]
    task_id = admin.document("schedules", "trigger", "r")["task_id"]
    assert admin.document("schedules", "list")["schedules"][0]["runs"][0]["task_id"] == task_id
    assert "@daily (Asia/Tokyo)" in admin.run("schedules", "list").out
    assert [admin.run("schedules", "delete", "r").exit_code for _ in range(2)] == [0, 1]
    assert admin.run("schedules", "set", "r", "--type", "t", "--cron", "often").exit_code == 2


@pytest.mark.parametrize("cause", ["run time", "time zone"])
async def test_worker_submits_only_the_schedule_that_the_broker_rejects(tq_broker, monkeypatch, cause):
    served = periodic_app("cron", "@daily", tz="US/Eastern")

    @served.every("1h", name="poll")
    async def poll() -> None: ...

    async def is_submitted():
        return (await client.list_tasks()).total

    async with AsyncClient(tq_broker.address) as client:
        if cause == "run time":
            await client.schedules.set("sweep", Task("other"), every="9h")
        else:  # the broker shares this process, so its check is given a zone that does not exist
            monkeypatch.setattr(
                "tq.broker.engine.schedules.service.check_schedule",
                lambda spec: check_schedule(spec._replace(tz="No/Where") if spec.cron else spec),
            )
        with logged("warning") as log:
            async with working(tq_broker, served):
                await async_wait_until(is_submitted)
                assert {each.task_type for each in (await client.list_tasks()).tasks} == {"sweep"}
                assert [each.name for each in await client.schedules.list() if each.declared] == ["poll"]
    for event in ("schedule_rejected", "schedule_fallback"):
        (text,) = map(str, log.lines(event))
        assert "sweep" in text and cause in text


def test_serve_leaves_no_worker_and_reports_a_taken_name(tq_app):
    tq_app.serve(periodic_app("every", "30s"))
    assert not tq_app.client.workers()
    tq_app.client.schedules.delete("sweep")
    tq_app.client.schedules.set("sweep", Task("other"), every="1h")
    with pytest.warns(UserWarning, match="created at run time"):
        tq_app.serve(periodic_app("every", "30s"))
    assert tq_app.client.schedules.get("sweep").every_seconds == 3600
