"""Non-urgent settles wait to share the next entry."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from tests.integration.broker.engine.harness import Engine, FakePeer, running_engine, spec
from tests.integration.broker.engine.workflows import call, ref, send
from tq.broker.engine.commit import group_commit
from tq.messages import AwaitStep, Delivery, GetTask, HoldWait, Prefetch, Settle, SettleItem, Submit, Watch
from tq.messages.workflows import CALL, DONE, SLEEP
from tq.model.limits import WARM_MS_MAX
from tq.model.task import COMPLETED, SCHEDULED, Cause

Test = Callable[[Engine], Awaitable[None]]


@pytest.fixture(autouse=True)
def _linger_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    """Linger longer than any test, so that a settle that commits alone must have been urgent."""
    monkeypatch.setattr(group_commit, "LINGER_SECONDS", 3_600.0)


async def _running(engine: Engine, count: int = 1) -> tuple[FakePeer, list[Delivery]]:
    worker = await engine.worker(capacity=count)
    await engine.submit(*(spec() for _ in range(count)))
    return worker, await worker.delivered(count)


def _done(*deliveries: Delivery) -> Settle:
    return Settle(tuple(SettleItem(each.task_id, each.token, Cause.DONE) for each in deliveries))


async def test_non_urgent_settle_shares_the_next_submits_entry(engine: Engine) -> None:
    worker, [delivery] = await _running(engine)
    before = engine.log.last_index
    settled = engine.begin(_done(delivery), worker)
    await asyncio.sleep(0.001)
    assert not settled.done()
    await engine.call(Submit((spec("other"),)))
    await settled
    assert engine.log.last_index == before + 1


async def test_settle_behind_an_in_flight_entry_also_lingers(engine: Engine) -> None:
    worker, [delivery] = await _running(engine)
    engine.log.holds = True
    submitted = engine.begin(Submit((spec("other"),)))
    await asyncio.sleep(0)
    # Settle before the other task is pending, which would make it urgent.
    settled = engine.begin(_done(delivery), worker)
    engine.log.commit_held()
    await submitted
    await asyncio.sleep(0.001)
    assert not settled.done()
    await engine.call(Submit((spec("third"),)))
    await settled


def _with_a_task_that_waits_for_the_slot() -> Test:
    async def run(engine: Engine) -> None:
        worker, [delivery] = await _running(engine)
        await engine.submit(spec())
        await engine.call(_done(delivery), worker)

    return run


def _with_a_task_that_depends_on_it() -> Test:
    async def run(engine: Engine) -> None:
        worker, [delivery] = await _running(engine)
        await engine.submit(spec("other", dependencies=(delivery.task_id,)))
        await engine.call(_done(delivery), worker)

    return run


def _with_a_watcher() -> Test:
    async def run(engine: Engine) -> None:
        worker, [delivery] = await _running(engine)
        await engine.call(Watch((delivery.task_id,)))
        await engine.call(_done(delivery), worker)

    return run


def _with_a_call_that_waits_for_the_result() -> Test:
    async def run(engine: Engine) -> None:
        worker, [delivery] = await _running(engine)
        waiting = engine.begin(GetTask(delivery.task_id, wait_ms=60_000))
        await engine.call(_done(delivery), worker)
        assert (await waiting).state == COMPLETED  # type: ignore[attr-defined]

    return run


def _with_a_watcher_of_the_workers_other_task() -> Test:
    async def run(engine: Engine) -> None:
        worker, [first, second] = await _running(engine, 2)
        await engine.call(Watch((second.task_id,)))
        await engine.call(_done(first), worker)

    return run


def _with_a_watcher_that_arrives_later() -> Test:
    async def run(engine: Engine) -> None:
        worker, [delivery] = await _running(engine)
        settled = engine.begin(_done(delivery), worker)
        await asyncio.sleep(0.001)
        await engine.call(Watch((delivery.task_id,)))
        await settled

    return run


def _with_many_of_its_kind() -> Test:
    async def run(engine: Engine) -> None:
        worker, deliveries = await _running(engine, group_commit.LINGERING_COMMANDS_MAX)
        await asyncio.gather(*(engine.begin(_done(each), worker) for each in deliveries))

    return run


@pytest.mark.parametrize(
    "test",
    [
        _with_a_task_that_waits_for_the_slot(),
        _with_a_task_that_depends_on_it(),
        _with_a_watcher(),
        _with_a_call_that_waits_for_the_result(),
        _with_a_watcher_of_the_workers_other_task(),
        _with_a_watcher_that_arrives_later(),
        _with_many_of_its_kind(),
    ],
    ids=["slot", "dependency", "watch", "call", "other-task", "late-watch", "many"],
)
async def test_urgent_settle_is_proposed_at_once(test: Test) -> None:
    async with running_engine() as engine:
        await test(engine)


async def test_a_new_prefetch_limit_lingers_unless_tasks_are_waiting(engine: Engine) -> None:
    worker, _ = await _running(engine)
    changed = engine.begin(Prefetch(2), worker)
    await asyncio.sleep(0.001)
    assert not changed.done()
    await engine.submit(spec("other"))
    await changed
    await engine.call(Prefetch(3), worker)


async def test_stop_flushes_lingering_settles(engine: Engine) -> None:
    worker, [delivery] = await _running(engine)
    settled = engine.begin(_done(delivery), worker)
    await engine.backend.stop()
    assert settled.done()
    assert settled.exception() is None


async def test_lingering_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_commit, "LINGER_SECONDS", 0.003)

    async with running_engine() as engine:
        worker, [delivery] = await _running(engine)
        await engine.call(_done(delivery), worker)


@pytest.mark.parametrize("is_for_any", [False, True])
@pytest.mark.parametrize("is_result_first", [False, True])
async def test_a_result_that_a_warm_run_waits_for_does_not_linger(engine, is_result_first, is_for_any):
    worker = await engine.worker(capacity=2)
    await engine.submit(spec())
    [parent] = await worker.delivered(1)
    await send(engine, call(), ref(parent, "child"))
    [child] = await worker.delivered(1)

    if is_result_first:
        engine.begin(_done(child), worker)
    held = engine.begin(HoldWait(ref(parent, "child"), CALL, WARM_MS_MAX, is_for_any))
    if not is_result_first:
        engine.begin(_done(child), worker)

    assert (await held).state == DONE


async def test_the_end_of_a_run_that_waits_does_not_linger(engine):
    worker, [task] = await _running(engine)
    await engine.call(AwaitStep(ref(task, "nap"), SLEEP, 1))

    await engine.call(Settle((SettleItem(task.task_id, task.token, Cause.SNOOZED, delay_ms=0),)), worker)

    assert (await engine.call(GetTask(task.task_id))).state == SCHEDULED
