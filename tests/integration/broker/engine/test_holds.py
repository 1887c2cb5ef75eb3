"""The leader holds the wait of a warm run, and lets go whenever a new run might not start at once."""

import asyncio

import pytest

from tests.integration.broker.engine.harness import FakePeer, spec
from tests.integration.broker.engine.workflows import call, ref, send, settle
from tests.support.logged import logged
from tq import messages as m
from tq.broker.engine.queries import scan
from tq.errors import BadRequest, LeaseLost
from tq.messages.workflows import CALL, DONE, SIGNAL, SLEEP, TIMED_OUT, WAITING
from tq.model.ids import new_id
from tq.model.limits import WARM_MS_MAX
from tq.model.task import BLOCKED, IN_PROGRESS, SCHEDULED, Cause, FlowSpec


@pytest.fixture
async def worker(engine):
    return await engine.worker(capacity=2)


def hold(task, kind=SIGNAL, wait_ms=WARM_MS_MAX):
    return m.HoldWait(ref(task, "go"), kind, wait_ms)


def signal(task, name="go"):
    return m.Signal(task.task_id, name, new_id(), b"v")


async def begin_wait(engine, task, kind=SIGNAL, timeout_ms=-1, wait_ms=WARM_MS_MAX):
    await engine.call(m.AwaitStep(ref(task, "go"), kind, timeout_ms))
    return engine.begin(hold(task, kind, wait_ms))


async def test_a_signal_and_its_delivery_share_one_entry_and_another_name_leaves_the_hold(engine, task):
    held = await begin_wait(engine, task)
    await engine.call(signal(task, "other"))
    assert not held.done()

    await engine.call(signal(task))

    assert held.result().value == b"v"


async def test_an_outcome_before_the_hold_is_delivered_and_so_is_one_whose_reply_was_lost(engine, task):
    await engine.call(m.AwaitStep(ref(task, "go"), SIGNAL))
    await engine.call(signal(task))

    for wait_ms in (WARM_MS_MAX, WARM_MS_MAX, 0):
        assert (await engine.call(hold(task, wait_ms=wait_ms))).value == b"v"


async def test_the_end_of_a_child_and_its_delivery_share_one_entry(engine, worker, task):
    await send(engine, call(), ref(task, "go"))
    held = engine.begin(hold(task, CALL))
    before = engine.log.last_index

    await settle(engine, worker, (await worker.delivered(1))[0], 7)

    assert (await held).value == b"\x07"
    assert engine.log.last_index == before + 1


@pytest.mark.parametrize(("kind", "state"), [(SLEEP, DONE), (SIGNAL, TIMED_OUT)])
async def test_a_deadline_within_the_duration_is_delivered(engine, task, kind, state):
    held = await begin_wait(engine, task, kind, 5, wait_ms=5)
    engine.clock.advance(5)

    assert (await held).state == state


async def test_a_longer_sleep_and_a_second_wait_are_not_held(engine, task):
    assert (await begin_wait(engine, task, SLEEP, WARM_MS_MAX + 1)).result().state == WAITING
    assert (await begin_wait(engine, task)).result().state == WAITING


async def test_a_hold_ends_after_its_duration(engine, task):
    assert (await (await begin_wait(engine, task, wait_ms=1))).state == WAITING


ENDINGS = {
    "a second request": lambda engine, task: engine.begin(hold(task, wait_ms=0), FakePeer()),
    "a disconnect": lambda engine, _: engine.backend.disconnected(engine.peer),
    "stepping down": lambda engine, _: engine.backend.on_leadership_change(False),
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("is_in_flight", [False, True])
async def test_a_hold_is_ended_unless_its_outcome_is_in_flight(engine, task, ending, is_in_flight):
    held = await begin_wait(engine, task)
    if is_in_flight:
        engine.begin(signal(task))

    ENDINGS[ending](engine, task)

    assert (await held).state == (DONE if is_in_flight else WAITING)


async def test_a_resend_gets_the_outcome_that_is_in_flight(engine, task):
    held = await begin_wait(engine, task)

    _, *steps = await asyncio.gather(engine.begin(signal(task)), held, engine.begin(hold(task)))

    assert [step.value for step in steps] == [b"v", b"v"]


@pytest.mark.parametrize(
    "change",
    [
        m.PauseQueue("default"),
        m.SetLimit("queue", "default", rate_count=9, rate_period_ms=1_000),
        m.SetLimit("type", "echo", rate_count=9, rate_period_ms=1_000),
        m.DrainWorker("w1"),
    ],
    ids=["pause", "rate of the queue", "rate of the type", "drain"],
)
@pytest.mark.parametrize("is_signalled", [False, True])
async def test_an_operators_change_ends_the_hold_before_any_message(engine, task, change, is_signalled):
    held = await begin_wait(engine, task)

    await engine.call(change)
    if is_signalled:
        await engine.call(signal(task))

    assert (await held).state == WAITING


class FullDisk:
    def refuse_new_data(self):
        return None

    def result_room_bytes(self):
        return 0


async def test_a_shortage_of_disk_space_ends_the_hold(engine, task, monkeypatch):
    held = await begin_wait(engine, task)

    monkeypatch.setattr(engine.backend.default._lease_limiter, "_disk", FullDisk)

    assert (await held).state == WAITING


async def test_reserving_the_worker_for_a_task_that_crashes_ends_the_hold(engine, worker, task):
    held = await begin_wait(engine, task)
    (crashing,) = await engine.submit(spec())

    for _ in range(2):
        await settle(engine, worker, (await worker.delivered(1))[0], cause=Cause.CRASH, delay_ms=0)

    assert "must run alone" in (await engine.call(m.GetTask(crashing))).state_reason
    assert (await held).state == WAITING


async def test_every_view_shows_the_warm_wait(engine, task):
    await engine.call(m.AwaitStep(ref(task, "go"), SIGNAL))
    assert not (await engine.call(m.ListTasks(awaited_signal="go"))).tasks
    engine.begin(hold(task))

    views = [
        await engine.call(m.GetTask(task.task_id)),
        *(await engine.call(m.ListTasks(awaited_signal="go"))).tasks,
        *(await engine.call(m.SearchTasks(task_type="echo"))).tasks,
    ]

    expected = BLOCKED, "waiting for the signal 'go'; warm on worker w1"
    assert [(view.state, view.state_reason) for view in views] == [expected] * 3
    assert (await engine.call(m.GetWorkflow(task.task_id))).nodes[0].state_reason == expected[1]
    assert not (await engine.call(m.ListTasks(awaited_signal="other"))).tasks


async def test_running_tasks_do_not_hide_a_waiting_one_if_none_is_warm(engine, worker, task, monkeypatch):
    monkeypatch.setattr(scan, "FIRST_INDEX_ROWS", 1)
    monkeypatch.setattr(scan, "ROWS_MAX", 1)
    await engine.call(m.AwaitStep(ref(task, "go"), SIGNAL))
    await settle(engine, worker, task, cause=Cause.SNOOZED, delay_ms=0)
    await engine.submit(spec())
    await worker.delivered(1)

    page = await engine.call(m.ListTasks(awaited_signal="go"))

    assert [view.task_id for view in page.tasks] == [task.task_id]


async def test_an_update_waits_until_the_run_has_given_way(engine, worker, task):
    held = await begin_wait(engine, task)

    updated = engine.begin(m.UpdateTask(task.task_id, 7, run_now=True))
    assert (await held).state == WAITING
    await settle(engine, worker, task, cause=Cause.SNOOZED, delay_ms=0)
    await updated

    (again,) = await worker.delivered(1)
    assert (again.priority, again.attempt) == (7, 1)


@pytest.mark.parametrize(("working_ms", "warnings"), [(0, 0), (11_000, 1)])
async def test_warm_time_does_not_make_a_task_slow(engine, worker, task, working_ms, warnings):
    await begin_wait(engine, task)
    engine.clock.advance(11_000)
    await engine.call(signal(task))
    engine.clock.advance(working_ms)

    with logged("warning") as log:
        await settle(engine, worker, task)

    assert [line["duration_ms"] for line in log.lines("task_slow")] == [working_ms] * warnings


async def test_a_cancel_tells_the_run_that_it_has_no_lease(engine, task):
    held = await begin_wait(engine, task)

    await engine.call(m.Cancel(task.task_id))

    assert isinstance(held.exception(), LeaseLost)


async def test_a_hold_needs_the_lease_and_a_wait(engine, task):
    with pytest.raises(BadRequest, match="has not opened the wait 'go'"):
        await engine.call(hold(task))
    with pytest.raises(LeaseLost):
        await engine.call(hold(task._replace(token=task.token + 1)))


# Several waits


async def hold_any(engine, task):
    """Open a call, a wait for a signal and a sleep of a second, and hold them."""
    await send(engine, call(), ref(task, "child"))
    await engine.call(m.AwaitStep(ref(task, "nap"), SLEEP, 1_000))
    await engine.call(m.AwaitStep(ref(task, "go"), SIGNAL))
    return hold(task)._replace(is_for_any=True)


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("kind", [CALL, SIGNAL, SLEEP])
async def test_any_outcome_ends_a_hold_for_any_until_the_run_has_asked_for_it(
    engine, worker, task, kind, is_early
):
    request = await hold_any(engine, task)
    held = None if is_early else engine.begin(request)
    if kind == CALL:
        await settle(engine, worker, (await worker.delivered(1))[0], 7)
    elif kind == SIGNAL:
        await engine.call(signal(task))
    else:
        engine.clock.advance(1_000)

    assert (await (held or engine.begin(request))).state == DONE

    name = {CALL: "child", SIGNAL: "go", SLEEP: "nap"}[kind]
    assert (await engine.call(m.AwaitStep(ref(task, name), kind))).state == DONE
    if kind == SIGNAL:
        request = request._replace(step=ref(task, "child"), kind=CALL)
    assert (await engine.call(request._replace(wait_ms=1))).state == WAITING


# Limits


async def hold_under(engine, worker, flow):
    await engine.submit(spec(flow=flow))
    (task,) = await worker.delivered(1)
    return task, await begin_wait(engine, task)


@pytest.mark.parametrize(
    "flow",
    [FlowSpec(fair_key="a"), FlowSpec(concurrency=1, is_ordered=True), FlowSpec(concurrency=2)],
    ids=["fair", "ordered", "a free place"],
)
async def test_a_hold_stays_if_its_end_would_start_no_other_task(engine, worker, flow):
    task, held = await hold_under(engine, worker, flow)

    await engine.submit(spec(flow=flow))
    await engine.call(signal(task))

    assert (await held).state == DONE


@pytest.mark.parametrize("is_override", [False, True])
async def test_a_hold_gives_its_place_to_a_task_that_wants_it(engine, worker, is_override):
    flow = None if is_override else FlowSpec(concurrency=1)
    if is_override:
        await engine.call(m.SetLimit("type", "echo", 1))
    task, held = await hold_under(engine, worker, flow)
    assert not held.done()

    (other,) = await engine.submit(spec(flow=flow))

    assert held.result().state == WAITING
    assert (await engine.call(m.GetStats())).in_progress_count == 1
    await settle(engine, worker, task, cause=Cause.SNOOZED, delay_ms=0)
    assert (await worker.delivered(1))[0].task_id == other


async def test_only_the_oldest_hold_gives_way_if_its_task_type_has_no_slot_left(engine, worker):
    await engine.call(m.SetCapacity(9, type_limits=(("echo", 2),)), worker)
    (first, oldest), (_, newest) = [await hold_under(engine, worker, None) for _ in range(2)]

    await engine.submit(spec())
    await engine.call(signal(first, "other"))  # another entry, before that run has ended

    assert (oldest.result().state, newest.done()) == (WAITING, False)


# A warm wait is a wait


@pytest.mark.parametrize(("timeout_ms", "state"), [(-1, BLOCKED), (60_000, SCHEDULED)])
async def test_filters_and_statistics_count_a_warm_wait_as_a_wait(engine, task, timeout_ms, state):
    async def listed(state, **fields):
        return [view.state for view in (await engine.call(m.ListTasks(state, **fields))).tasks]

    engine.clock.advance(60_000)
    await begin_wait(engine, task, timeout_ms=timeout_ms)

    assert (await listed(state), await listed(IN_PROGRESS)) == ([state], [])
    assert await listed(0) == await listed(IN_PROGRESS, with_warm=True) == [state]
    assert await listed(state, where=m.TaskFilter(older_than_ms=30_000)) == []
    assert await listed(state, where=m.TaskFilter(top_level=True)) == [state]
    stats = await engine.call(m.GetStats())
    assert (stats.in_progress_count, stats.blocked_count + stats.scheduled_count) == (0, 1)
    assert (stats.queues[0].in_progress, stats.longest_running) == (0, None)


async def test_warm_time_is_no_processing_time(engine, worker, task):
    await begin_wait(engine, task)
    engine.clock.advance(11_000)
    await engine.call(signal(task))
    engine.clock.advance(5)
    assert (await engine.call(m.GetStats())).longest_running.running_ms == 5

    await settle(engine, worker, task)

    assert (await engine.call(m.GetStats())).avg_processing_time_ms == 5


async def test_a_bulk_cancel_of_waiting_tasks_includes_a_warm_one(engine, task):
    held = await begin_wait(engine, task)

    assert (await engine.call(m.CancelMany(state=BLOCKED)))[0] == 1
    assert isinstance(held.exception(), LeaseLost)


@pytest.mark.parametrize(
    "action", [m.ReplayMany(task_type="echo"), m.Purge(BLOCKED)], ids=["replay", "purge"]
)
async def test_a_bulk_action_waits_until_the_run_has_given_way(engine, worker, task, action):
    held = await begin_wait(engine, task)

    done = engine.begin(action)
    assert (await held).state == WAITING
    await settle(engine, worker, task, cause=Cause.SNOOZED, delay_ms=0)

    assert (await done)[0] == 1


async def test_a_purge_takes_the_warm_task_that_was_counted_and_leaves_the_others_warm(engine, worker, task):
    held = await begin_wait(engine, task)
    await engine.submit(spec(flow=FlowSpec(fair_key="other")))
    other = await begin_wait(engine, *await worker.delivered(1))
    engine.clock.advance(10)
    counted = await engine.call(m.CountTasks())
    engine.clock.advance(10)
    wanted = m.TaskFilter(BLOCKED, as_of=counted.as_of._replace(seq=counted.as_of.seq - 1))

    done = engine.begin(m.Purge(BLOCKED, where=wanted))
    assert (await held).state == WAITING
    await settle(engine, worker, task, cause=Cause.SNOOZED, delay_ms=0)

    assert (await done).purged == 1
    assert not other.done()


@pytest.mark.parametrize("is_waiting", [True, False])
@pytest.mark.parametrize("is_reported", [True, False])
async def test_losing_the_worker_is_a_crash_unless_the_run_only_waits(
    engine, worker, task, is_waiting, is_reported
):
    await begin_wait(engine, task)
    if not is_waiting:
        await engine.call(hold(task, wait_ms=0))  # as when a branch begins a step
    engine.backend.disconnected(engine.peer)

    if is_reported:
        await settle(engine, worker, task, cause=Cause.CRASH, delay_ms=0)
    else:
        closed = asyncio.get_running_loop().create_future()
        workers = engine.backend.default._workers
        workers._close(*workers._state.sessions, Cause.LEASE_LOST, closed.set_result)
        await closed

    view = await engine.call(m.GetTask(task.task_id))
    assert (view.state == BLOCKED, sum(view.counters)) == (is_waiting, not is_waiting)


async def test_a_sleep_whose_outcome_is_lost_still_wakes_its_task(engine, worker, task):
    await engine.call(m.AwaitStep(ref(task, "go"), SIGNAL))
    await engine.call(m.AwaitStep(ref(task, "nap"), SLEEP, 5))
    engine.clock.advance(5)
    await engine.call(m.AwaitStep(ref(task, "nap"), SLEEP))

    await settle(engine, worker, task, cause=Cause.SNOOZED, delay_ms=0)

    assert (await worker.delivered(1))[0].task_id == task.task_id
