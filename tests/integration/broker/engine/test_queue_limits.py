"""Queue limits hold however tasks arrive, and tasks that wait for children cannot keep them out."""

from contextlib import suppress

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tq import messages as m
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.workflows.admission import RESERVED_MS
from tq.errors import BadRequest, QueueFull
from tq.messages.workflows import CALL, GROUP, WAITING
from tq.model.ids import new_id
from tq.model.task import Cause
from tq.workflows.tree import Call, Composite, plan


@pytest.fixture
async def engine(settings):
    async with running_engine(settings=settings) as started:
        yield started


def limited(**limits):
    return pytest.mark.parametrize("settings", [EngineSettings(**limits)], ids=[",".join(limits)])


def group_parts(size, queue="default", caller=None, task_type="echo"):
    return plan(
        Composite(GROUP, tuple(Call(spec(task_type, queue=queue)) for _ in range(size))), new_id, caller
    )


async def send(engine, parts):
    for part in parts:
        await engine.call(part)
    await engine.backend.catch_up()
    return parts[0].workflow_id


async def waiting_in(engine, queue="default"):
    queues = (await engine.call(m.GetStats())).queues
    return sum(each.pending + each.blocked + each.scheduled for each in queues if each.queue == queue)


@limited(max_queue_depth=2_000, queue_depth_threshold=20_000)
async def test_a_group_above_the_limit_is_rejected_before_any_of_it_is_stored(engine):
    with pytest.raises(BadRequest, match="2,001 tasks for queue 'bulk'.*broker.max_queue_depth"):
        await send(engine, group_parts(2_001, "bulk"))

    assert engine.backend.depth == 0


@limited(max_queue_depth=1_500)
async def test_a_group_from_an_older_client_is_cancelled_once_it_exceeds_the_limit(engine):
    with pytest.raises(BadRequest, match="max_queue_depth"):
        await send(engine, [part._replace(queue_counts=()) for part in group_parts(2_500)])

    await engine.call(m.PauseQueue("other"))  # follows the cancel in the log
    await engine.backend.catch_up()
    assert engine.backend.depth == 0


@limited(max_queue_depth=1_500)
async def test_the_first_part_reserves_space_until_its_sender_is_silent(engine):
    first, last = group_parts(1_500)
    await engine.call(first)
    with pytest.raises(QueueFull):
        await engine.submit(spec())

    engine.clock.advance(RESERVED_MS)
    engine.backend.default._sweep()
    await engine.submit(spec())
    await engine.call(first)  # a resend needs no space
    with pytest.raises(QueueFull):
        await engine.call(last)


@limited(max_queue_depth=2)
async def test_groups_of_other_queues_are_not_limited_together(engine):
    for queue in "abc":
        await send(engine, group_parts(2, queue))

    assert engine.backend.depth == 9


@limited(max_queue_depth=100, queue_depth_threshold=2_000)
async def test_missed_runs_wait_for_space_and_none_is_lost(engine):
    for number in range(3):
        await engine.call(m.SetSchedule(m.ScheduleSpec(f"s{number}", spec(), every_ms=1_000, missed="all")))
    await engine.worker(capacity=0, types=("echo",), heartbeat_ms=3_600_000)
    engine.clock.advance(90_000)

    await engine.backend.catch_up()
    assert await waiting_in(engine) == 100
    assert "queue 'default' is full" in (await engine.call(m.GetHealth())).problems[0]
    await engine.submit(spec(queue="other"))

    runs = 0
    for _ in range(3):
        runs += (await engine.call(m.CancelMany(queue="default"))).done
        engine.clock.advance(1_000)
        await engine.backend.catch_up()
    assert runs + await waiting_in(engine) == 3 * 93


@limited(max_queue_depth=2, max_scheduled_tasks=10, queue_depth_threshold=5)
async def test_tasks_that_become_due_in_a_full_queue_take_no_space_from_others(engine):
    for _ in range(2):
        await engine.submit(*(spec(delay_ms=1_000) for _ in range(5)))
    engine.clock.advance(1_000)
    await engine.backend.catch_up()

    assert engine.backend.depth == 2
    with pytest.raises(QueueFull, match="max_scheduled_tasks"):
        await engine.submit(*(spec(delay_ms=1_000) for _ in range(3)))


@limited(max_queue_depth=3)
async def test_bulk_retry_takes_what_fits_and_continues_from_there(engine):
    for _ in range(2):
        await engine.call(m.CancelMany(tuple(await engine.submit(spec(), spec(), spec()))))
    await engine.submit(spec("filler"))

    page = await engine.call(m.RetryMany(queue="default"))
    assert page.done == 2
    with pytest.raises(QueueFull):
        await engine.call(m.RetryMany(queue="default", cursor=page.next_cursor))

    await engine.call(m.CancelMany(queue="default"))
    assert (await engine.call(m.RetryMany(queue="default", cursor=page.next_cursor))).done == 3


@limited(max_queue_depth=5)
async def test_retrying_a_group_needs_space_for_its_members(engine):
    parts = group_parts(4)
    await engine.call(m.Cancel(await send(engine, parts), True))
    await engine.backend.catch_up()
    fillers = await engine.submit(spec(), spec())

    for node in parts[0].nodes[:2]:
        with pytest.raises(QueueFull):
            await engine.call(m.Retry(node.task.task_id))
    await engine.call(m.Cancel(fillers[0]))
    await engine.call(m.Retry(parts[0].workflow_id))
    assert await waiting_in(engine) == 5


@pytest.mark.parametrize(
    "settings",
    [EngineSettings(max_queue_depth=6), EngineSettings(queue_depth_threshold=6)],
    ids=["queue", "broker"],
)
async def test_a_queue_full_of_callers_drains_through_two_levels_of_children(engine):
    """Each `0` calls a group of two `1`, which each call a group of two `2`."""
    await engine.submit(*(spec("0") for _ in range(6)))
    worker = await engine.worker(capacity=0, types=("0", "1", "2"), heartbeat_ms=3_600_000)
    completed = deepest = 0

    async def run(task):
        step = m.StepRef(task.task_id, task.token, "children")
        if task.task_type == "2" or (
            task.saved_steps and (await engine.call(m.AwaitStep(step, CALL))).state != WAITING
        ):
            return Cause.DONE, -1
        with suppress(QueueFull):
            await send(engine, group_parts(2, caller=step, task_type=str(int(task.task_type) + 1)))
            return Cause.SNOOZED, 0
        return Cause.SNOOZED, 1_000

    for _ in range(100):
        for task in (await engine.call(m.Claim(100), worker)).tasks:
            cause, delay_ms = await run(task)
            await engine.call(
                m.Settle((m.SettleItem(task.task_id, task.token, cause, b"\xc0", "", delay_ms),)), worker
            )
            completed += cause is Cause.DONE
            deepest = max(deepest, await waiting_in(engine))
        engine.clock.advance(1_000)
        await engine.backend.catch_up()

    assert completed == 6 + 12 + 24
    assert deepest <= 4 * 6
    assert engine.backend.depth == 0
