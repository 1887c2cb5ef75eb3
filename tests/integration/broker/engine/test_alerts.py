"""The leader's list of alerts, which the statistics carry."""

import pytest

from tests.integration.broker.engine.harness import FakePeer, spec, start_request
from tests.integration.broker.engine.schedules import advance
from tq import messages as m
from tq.broker.admission.limits import Admission, Limits
from tq.broker.auth.permissions import OpenAccess, principal
from tq.broker.engine.reporting.alerts.alert_list import SURVEY_MS
from tq.broker.engine.reporting.alerts.kinds import HOUR_MS, MINUTE_MS, SHOWN_MAX, alert
from tq.broker.engine.reporting.alerts.of_schedules import CHECKED_MAX
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Caller, Service
from tq.model.ids import new_id
from tq.model.task import BreakerSpec, Cause, FlowSpec
from tq.protocol.operations import Permission


async def alerts(engine, name):
    """Return the texts of one kind by subject, after a new survey."""
    engine.clock.advance(SURVEY_MS)
    return {each.subject: each.text for each in (await engine.call(m.GetStats())).alerts if each.name == name}


async def start_worker(engine, release="", capacity=20):
    peer = FakePeer()
    register = m.Register(new_id(), f"w{release}", ("default",), ("echo",), capacity, (), HOUR_MS)
    await engine.call(register._replace(release=release), peer)
    return peer


async def settle(engine, worker, cause, count=1, ms=0):
    tasks = await worker.delivered(count)
    engine.clock.advance(ms)
    items = [m.SettleItem(*task[:2], cause, error="boom" if cause else "") for task in tasks]
    await engine.call(m.Settle(tuple(items)), worker)


async def run(engine, worker, cause, count, ms=0, **fields):
    await engine.submit(*(spec(max_retries=0, **fields) for _ in range(count)))
    await settle(engine, worker, cause, count, ms)


async def test_a_working_broker_has_no_alert(engine):
    await run(engine, await start_worker(engine, "v1"), Cause.DONE, 10)

    assert (await engine.call(m.GetStats())).alerts == ()


async def test_an_empty_paused_queue_and_a_paused_type_are_named_until_they_resume(engine):
    await engine.call(m.PauseQueue("mail", "a"))
    await engine.call(m.SetLimit("type", "echo", paused=True, reason="bug"))

    assert [each.text for each in (await engine.call(m.GetStats())).alerts] == [
        "queue mail is paused (a) with 0 pending tasks",
        "task type echo is paused (bug)",
    ]
    await engine.call(m.ResumeQueue("mail"))
    await engine.call(m.SetLimit("type", "echo", paused=False))
    assert (await engine.call(m.GetStats())).alerts == ()


async def test_alerts_of_one_kind_are_counted_beyond_the_first_few(engine):
    for number in range(SHOWN_MAX + 3):
        await engine.call(m.PauseQueue(f"q{number:02}"))

    found = await alerts(engine, "queue_paused")

    assert len(found) == SHOWN_MAX + 1 and found["..."] == "and 3 more of the kind queue_paused"


async def test_a_tripped_breaker_and_its_dead_letters_are_named(engine):
    flow = FlowSpec(breaker=BreakerSpec(2, HOUR_MS, "a", "api"))
    await run(engine, await start_worker(engine), Cause.ERROR, 10, flow=flow)

    assert (
        "1 breaker has tripped, holding back the tasks of api"
        in (await alerts(engine, "breaker_tripped"))[""]
    )
    assert "2 tasks of type echo failed for good" in (await alerts(engine, "new_dead_letters"))["echo"]
    assert "100% of the attempts" in (await alerts(engine, "attempts_failing"))[""]
    engine.clock.advance(11 * MINUTE_MS)
    assert not await alerts(engine, "new_dead_letters") and not await alerts(engine, "attempts_failing")
    assert "2 dead letters to review" in (await alerts(engine, "dead_letters"))[""]


async def test_a_release_is_suspect_while_it_has_workers(engine):
    good = await start_worker(engine, "v1")
    await run(engine, good, Cause.DONE, 3)
    await engine.call(m.Deregister(), good)
    bad = await start_worker(engine, "v2")
    await run(engine, bad, Cause.ERROR, 3)

    assert await alerts(engine, "release_suspect") == {
        "v2": "release v2 failed 100.0% of 3 attempts; the other workers failed 0.0%"
    }
    await engine.call(m.Deregister(), bad)
    assert not await alerts(engine, "release_suspect")


@pytest.mark.parametrize(
    ("before_ms", "after_ms", "count", "is_slow"),
    [(200, 900, 10, True), (200, 500, 10, False), (2, 50, 10, False), (200, 900, 9, False)],
)
async def test_a_release_that_is_much_slower_than_the_last(engine, before_ms, after_ms, count, is_slow):
    old = await start_worker(engine, "v1")
    await run(engine, old, Cause.DONE, 10, before_ms)
    await engine.call(m.Deregister(), old)
    new = await start_worker(engine, "v2")
    await run(engine, new, Cause.DONE, count, after_ms)

    expected = {"v2": "release v2 is slow: echo takes 900 ms, against 200 ms in v1"}
    assert await alerts(engine, "release_slow") == (expected if is_slow else {})
    await engine.call(m.Deregister(), new)
    assert not await alerts(engine, "release_slow")


async def test_a_schedule_fails_until_a_run_completes(engine):
    worker = await start_worker(engine)
    await engine.call(m.SetSchedule(m.ScheduleSpec("s", spec(max_retries=0), every_ms=MINUTE_MS)))
    seen = []
    for cause in (Cause.ERROR, Cause.ERROR, Cause.DONE):
        await advance(engine, MINUTE_MS)
        await settle(engine, worker, cause)
        seen.append(await alerts(engine, "schedule_failing"))

    assert [bool(each) for each in seen] == [False, True, False]
    assert seen[1]["s"].startswith("the last 2 runs of schedule s failed")


async def test_one_failed_run_of_a_rare_schedule_is_enough(engine):
    worker = await start_worker(engine)
    await engine.call(m.SetSchedule(m.ScheduleSpec("s", spec(max_retries=0), every_ms=30 * MINUTE_MS)))
    await advance(engine, 30 * MINUTE_MS)
    await settle(engine, worker, Cause.ERROR)
    engine.clock.advance(5 * MINUTE_MS)

    assert list(await alerts(engine, "schedule_failing")) == ["s"]


async def test_a_run_that_never_starts_is_found_among_many_schedules_until_it_is_paused(engine):
    for number in range(CHECKED_MAX):
        await engine.call(m.SetSchedule(m.ScheduleSpec(f"a{number}", spec(), every_ms=HOUR_MS)))
    await engine.call(m.SetSchedule(m.ScheduleSpec("s", spec(), every_ms=MINUTE_MS)))
    await advance(engine, MINUTE_MS)
    assert [await alerts(engine, "schedule_not_starting") for _ in range(2)] == [{}, {}]

    await advance(engine, MINUTE_MS)
    assert [list(await alerts(engine, "schedule_not_starting")) for _ in range(3)] == [[], ["s"], ["s"]]
    await engine.call(m.PauseSchedule("s", True))
    assert not await alerts(engine, "schedule_not_starting")


async def test_a_queue_lacks_workers_unless_it_is_paused(engine):
    await start_worker(engine, capacity=0)
    await engine.submit(spec())
    engine.clock.advance(2 * MINUTE_MS)

    assert list(await alerts(engine, "tasks_waiting")) == ["default"]
    assert not await alerts(engine, "queue_draining")
    await engine.call(m.PauseQueue("default"))
    assert not await alerts(engine, "tasks_waiting")


async def test_a_worker_with_abandoned_handlers_and_a_drained_queue_are_named(engine):
    worker = await start_worker(engine)
    await engine.call(m.Heartbeat(abandoned=2), worker)
    await engine.call(m.SetCapacity(0, is_draining=True), worker)

    assert list(await alerts(engine, "handlers_stuck")) == ["w"]
    assert list(await alerts(engine, "queue_draining")) == ["default"]
    await start_worker(engine, "v2")
    assert not await alerts(engine, "queue_draining")


async def test_a_namespace_has_only_its_own_alerts(engine):
    await engine.call(m.CreateNamespace("shop", m.NamespaceSettings(max_waiting=10)))
    shop = engine.backend.namespaces["shop"]
    await engine.call(m.PauseQueue("mail"))
    await start_request(shop, engine.peer, m.Submit(tuple(spec() for _ in range(9))))

    of_shop = await start_request(shop, engine.peer, m.GetStats())

    assert [each.name for each in of_shop.alerts] == ["no_workers", "namespace_almost_full"]
    assert [each.name for each in (await engine.call(m.GetStats())).alerts] == ["queue_paused"]


@pytest.mark.parametrize(
    ("namespace", "permission", "is_shown"),
    [
        ("default", Permission.READ_TASKS, True),
        ("default", Permission.SUBMIT_TASKS, False),
        ("shop", Permission.READ_TASKS, False),
    ],
)
async def test_only_readers_of_default_see_a_nodes_own_alerts(engine, namespace, permission, is_shown):
    parts = (engine.backend, OpenAccess(), Admission(Limits()), RequestCounters(), engine.fatal.append)
    own = (alert("disk_slow", "slow"),)
    service = Service(*parts, add_to_health=[lambda health: health._replace(alerts=own)], namespace=namespace)
    caller = Caller(FakePeer(), principal("key", (permission,))._replace(namespace=namespace))

    assert (await service.call(caller, m.GetHealth())).alerts == own * is_shown
