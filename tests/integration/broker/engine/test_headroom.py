"""A full broker refuses the tenant that filled it, and admits the others to a bounded headroom."""

from contextlib import asynccontextmanager

import pytest

from tests.integration.broker.engine.failing import fail
from tests.integration.broker.engine.harness import FakePeer, running_engine, spec, start_request
from tests.integration.broker.engine.schedules import advance
from tq import messages as m
from tq.broker.admission.limits import Admission, Limits
from tq.broker.auth.permissions import OpenAccess, principal
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.limits.headroom import DEPTH_FACTOR_MAX
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Caller, Service
from tq.errors import QueueFull
from tq.model.ids import new_id
from tq.model.task import FlowSpec
from tq.protocol.operations import Permission
from tq.workflows.tree import GROUP, Call, Composite, plan

THRESHOLD = 400
TENANT_SHARE, QUEUE_SHARE, HEADROOM = 20, 50, 100


def of(key, queue="flood", **fields):
    return spec(queue=queue, flow=FlowSpec(fair_key=key) if key else None, **fields)


@asynccontextmanager
async def flooded(key="noisy", settings=None, **fields):
    limits = EngineSettings(queue_depth_threshold=THRESHOLD, **settings or {})
    async with running_engine(settings=limits) as engine:
        engine.flood = [of(key, **fields) for _ in range(THRESHOLD)]
        await engine.submit(*engine.flood)
        yield engine


@pytest.fixture
async def full():
    async with flooded() as engine:
        yield engine


async def accepted(engine, specs):
    """Send one task at a time, and return the ids of those before the first refusal."""
    task_ids = []
    for each in specs:
        try:
            task_ids += await engine.submit(each)
        except QueueFull:
            return task_ids
    raise AssertionError("none was refused")


def many(key, queue):
    return (of(key, queue) for _ in range(THRESHOLD))


@pytest.mark.parametrize(
    ("key", "fields", "named"),
    [
        ("noisy", {}, "the key 'noisy' of queue 'flood' has 400 tasks"),
        ("noisy", {"delay_ms": 60_000}, "the key 'noisy' of queue 'flood' has 400 tasks"),
        ("", {}, "queue 'flood' has 400 tasks"),
    ],
)
async def test_the_tenant_that_filled_the_broker_is_refused_by_name_and_others_get_in(key, fields, named):
    async with flooded(key, **fields) as engine:
        with pytest.raises(QueueFull, match=named):
            await engine.submit(of(key))

        await engine.submit(of("", "mail"), of("quiet"), of("noisy", "other"))
        await engine.submit(engine.flood[0], of("", "mail"))
        assert await engine.submit(*engine.flood[:3])


async def test_a_tenant_a_queue_and_all_together_have_their_shares_of_the_headroom():
    async with flooded() as engine:
        assert len(await accepted(engine, many("second", "work"))) == TENANT_SHARE
        await engine.submit(of("", "mail"))
    async with flooded() as engine:
        assert len(await accepted(engine, (of(f"k{n}", "work") for n in range(THRESHOLD)))) == QUEUE_SHARE
        await engine.submit(of("", "mail"))
    async with flooded() as engine:
        taken = await accepted(engine, (of("", f"q{n}") for n in range(THRESHOLD)))
        assert HEADROOM - 5 < len(taken) <= HEADROOM


async def test_a_place_is_free_again_when_its_task_ends_or_was_never_created(full):
    taken = await accepted(full, many("second", "work"))
    await full.call(m.CancelMany(tuple(taken[:5])))
    assert len(await accepted(full, many("second", "work"))) == 5

    debounced = FlowSpec(debounce_ms=60_000, debounce_key="doc")
    for _ in range(3 * TENANT_SHARE):
        await full.submit(spec(queue="docs", flow=debounced))


async def test_all_places_are_free_once_the_broker_has_been_below_the_threshold(full):
    await accepted(full, many("second", "work"))
    await full.call(m.CancelMany(queue="flood", limit=TENANT_SHARE))

    assert len(await accepted(full, many("second", "work"))) == TENANT_SHARE


async def test_a_batch_with_a_refused_tenant_is_refused_whole(full):
    with pytest.raises(QueueFull, match="'noisy'"):
        await full.submit(of("", "mail"), of("noisy"))

    assert (await full.call(m.ListTasks(queue="mail"))).total == 0


async def test_a_workflow_counts_whole_for_its_first_task_with_a_key(full):
    def group(key, count):
        calls = [Call(of("", "mail")), *(Call(of(key)) for _ in range(count))]
        return plan(Composite(GROUP, calls), new_id)[0]

    with pytest.raises(QueueFull, match="'noisy'"):
        await full.call(group("noisy", 1))
    await full.call(group("quiet", 10))

    assert len(await accepted(full, many("quiet", "flood"))) == TENANT_SHARE - 12


async def test_scheduled_runs_use_the_headroom_and_manual_ones_do_not():
    async with running_engine(settings=EngineSettings(queue_depth_threshold=THRESHOLD)) as engine:
        (dead,) = await fail(engine, spec("broken"))
        await engine.submit(*many("noisy", "flood"))
        for key in ("noisy", "quiet"):
            await engine.call(m.SetSchedule(m.ScheduleSpec(key, of(key), every_ms=1_000)))

        await advance(engine, 1_000)

        counts = await engine.call(m.CountTasks(by="key"))
        assert dict(counts.groups) == {"noisy": THRESHOLD, "quiet": 1}
        for request in (m.TriggerSchedule("quiet", new_id()), m.Retry(dead), m.RetryMany()):
            with pytest.raises(QueueFull):
                await engine.call(request)


async def test_a_queues_own_limit_and_a_quota_give_no_headroom():
    async with flooded(settings={"max_queue_depth": THRESHOLD}) as engine:
        with pytest.raises(QueueFull, match="max_queue_depth"):
            await engine.submit(of("quiet"))

        await engine.call(m.CreateNamespace("shop", m.NamespaceSettings(max_waiting=2)))
        shop = engine.backend.namespaces["shop"]
        await start_request(shop, engine.peer, m.Submit((spec(), spec())))
        with pytest.raises(QueueFull, match="namespace 'shop' is full"):
            await start_request(shop, engine.peer, m.Submit((spec(),)))


async def test_another_namespace_learns_no_tenant_and_no_count(full):
    await full.call(m.CreateNamespace("shop", m.NamespaceSettings()))
    shop = full.backend.namespaces["shop"]
    with pytest.raises(QueueFull):
        await full.submit(of("noisy"))

    with pytest.raises(QueueFull) as refusal:
        await start_request(shop, full.peer, m.Submit(tuple(spec() for _ in range(HEADROOM))))

    shown = refusal.value.text + str((await start_request(shop, full.peer, m.GetHealth())).problems)
    assert "noisy" not in shown and "flood" not in shown and f"{THRESHOLD} of" not in shown


async def test_new_leaders_give_no_headroom_beyond_three_times_the_threshold():
    async with running_engine() as engine:
        await engine.submit(*(of("noisy") for _ in range(DEPTH_FACTOR_MAX * THRESHOLD - 2)))
    settings = EngineSettings(queue_depth_threshold=THRESHOLD)
    async with running_engine(store=engine.store, log=engine.log, settings=settings) as again:
        assert len(await accepted(again, many("", "mail"))) == 2


async def test_health_names_the_heavy_tenant_only_to_readers_and_only_while_the_broker_is_full(full):
    service = Service(full.backend, OpenAccess(), Admission(Limits()), RequestCounters(), full.fatal.append)

    async def problems(permission):
        health = await service.call(Caller(FakePeer(), principal("key", (permission,))), m.GetHealth())
        assert health.status == "healthy"
        return "\n".join(health.problems)

    assert "the key 'noisy' of queue 'flood' has 400 tasks" in await problems(Permission.READ_TASKS)
    assert "too many tasks" in (public := await problems(Permission.SUBMIT_TASKS)) and "noisy" not in public
    await full.call(m.CancelMany(limit=1))
    assert await problems(Permission.READ_TASKS) == ""


@pytest.mark.parametrize("keys", [[""] * 30, range(80)], ids=["tenant", "queue"])
async def test_a_queue_that_has_not_filled_the_broker_is_not_blamed(full, keys):
    batch = [of(str(key), "mail") for key in keys]
    with pytest.raises(QueueFull, match=r"queue 'mail' has no room for \d+ tasks, and too many"):
        await full.submit(*batch)
