"""Per-task result TTLs, and the retention pass that applies them and frees unused names."""

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tests.integration.broker.engine.retention import (
    DAY_MS,
    MINUTE_MS,
    WEEK,
    kept,
    pass_time,
    until_kept,
)
from tq.broker.engine.admin import retention
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.memory import MemoryStore
from tq.messages import Cancel, GetStats, GetTask, Purge, Settle, SettleItem, Submit
from tq.model.task import CANCELLED, COMPLETED


async def complete(engine, *specs):
    worker = await engine.worker(capacity=len(specs))
    task_ids = await engine.submit(*specs)
    items = tuple(SettleItem(one.task_id, one.token) for one in await worker.delivered(len(specs)))
    await engine.call(Settle(items), worker)
    return task_ids


async def test_result_ttl_replaces_retention_in_both_directions():
    async with running_engine(settings=WEEK) as engine:
        short, plain, long = await complete(
            engine, spec(result_ttl_ms=MINUTE_MS), spec(), spec(result_ttl_ms=30 * DAY_MS)
        )
        assert (await engine.call(GetTask(short))).result_ttl_ms == MINUTE_MS
        for ms, left in (
            (MINUTE_MS - 1, {short, plain, long}),
            (1_001, {plain, long}),
            (8 * DAY_MS, {long}),
            (23 * DAY_MS, set()),
        ):
            await pass_time(engine, ms)
            assert await kept(engine) == left


async def test_results_expire_in_chunks_after_a_restart(monkeypatch):
    monkeypatch.setattr(retention, "RETENTION_CHUNK", 2)
    store, log = MemoryStore(), MemoryLog()

    async with running_engine(store=store, log=log) as engine:
        await complete(engine, *[spec(result_ttl_ms=MINUTE_MS) for _ in range(5)])
    async with running_engine(store=store, log=log) as engine:
        assert len(await kept(engine)) == 5
        await pass_time(engine, 2 * MINUTE_MS)
        await until_kept(engine, set())


async def test_a_task_outlasts_the_retention_while_it_holds_its_unique_key():
    async with running_engine(settings=WEEK) as engine:
        month, _ = await complete(
            engine,
            spec(unique_key="a", unique_ttl_ms=30 * DAY_MS),
            spec(unique_key="b", unique_ttl_ms=DAY_MS),
        )
        for ms, left in ((8 * DAY_MS, {month}), (22 * DAY_MS - MINUTE_MS, {month}), (2 * MINUTE_MS, set())):
            await pass_time(engine, ms)
            assert await kept(engine) == left


@pytest.mark.parametrize("result_ttl_ms", [0, MINUTE_MS])
async def test_a_result_is_kept_until_its_dependent_has_ended(monkeypatch, result_ttl_ms):
    monkeypatch.setattr(retention, "RETENTION_CHUNK", 2)
    async with running_engine(settings=WEEK) as engine:
        needed = (await complete(engine, *[spec(result_ttl_ms=result_ttl_ms) for _ in range(8)]))[:5]
        (dependent,) = await engine.submit(spec("later", dependencies=tuple(needed)))
        for ms in (8 * DAY_MS, MINUTE_MS):
            await pass_time(engine, ms)
            assert await kept(engine) == set(needed)

        await engine.call(Cancel(dependent))
        await pass_time(engine, MINUTE_MS)
        await until_kept(engine, set())


async def test_a_purge_frees_a_unique_key_but_keeps_a_result_that_is_still_needed(engine):
    await complete(engine, spec(unique_key="a", unique_ttl_ms=DAY_MS))
    needed = await complete(engine, spec())
    await engine.submit(spec("later", dependencies=tuple(needed)))

    reply = await engine.call(Purge(COMPLETED))

    assert (reply.purged, reply.kept) == (1, 1)


async def test_task_is_kept_as_long_as_its_unique_key(engine):
    [task_id] = await complete(engine, spec(result_ttl_ms=1, unique_key="k", unique_ttl_ms=DAY_MS))
    await pass_time(engine, MINUTE_MS)
    assert (await engine.call(Submit((spec(unique_key="k"),)))).existing[0].task_id == task_id


async def test_result_ttl_spares_tasks_that_did_not_complete_and_does_not_stop_a_purge(engine):
    [cancelled] = await engine.submit(spec(result_ttl_ms=1))
    assert (await engine.call(GetTask(cancelled))).result_ttl_ms == 1
    await engine.call(Cancel(cancelled))
    await complete(engine, spec(result_ttl_ms=DAY_MS))
    await pass_time(engine, MINUTE_MS)
    assert await kept(engine, CANCELLED) == {cancelled}
    assert (await engine.call(Purge(COMPLETED, 0))).purged == 1


async def test_retention_frees_unused_names(monkeypatch):
    monkeypatch.setattr(retention, "RETENTION_CHUNK", 1)

    async with running_engine() as engine:
        for task_id in await engine.submit(*[spec(queue=queue) for queue in "abc"]):
            await engine.call(Cancel(task_id))
        await engine.submit(spec(queue="kept"))
        await engine.call(Purge(CANCELLED, 0))
        await pass_time(engine, MINUTE_MS)
        assert [queue.queue for queue in (await engine.call(GetStats())).queues] == ["kept"]
