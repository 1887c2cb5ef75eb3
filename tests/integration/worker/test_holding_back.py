"""Results that nothing waits for share a Settle, and everything else sends them at once."""

import pytest

from tests.integration.worker.held_results import COUNT, QUICK, holding_back
from tests.support.waiting import async_wait_until
from tq.messages import Prefetch
from tq.model.limits import PREFETCH_WAIT_MS_MAX
from tq.model.task import Cause
from tq.worker.link import result_sender
from tq.worker.slots import consumer
from tq.worker.slots.consumer import CONFIRM_AFTER_MS


@pytest.fixture(params=["thread", "async"])
def kind(request):
    return request.param


@pytest.fixture
async def scene(kind, tmp_path, monkeypatch):
    async with holding_back(kind, tmp_path, monkeypatch) as scene:
        yield scene


async def hold_back_two(scene, *later):
    keys = scene.deliver(QUICK, QUICK, (scene.gates[0], False), *later)
    assert await scene.is_held(2)
    return keys


async def test_results_share_a_settle_once_enough_are_held_back(scene):
    keys = await hold_back_two(scene, QUICK, QUICK, (scene.gates[1], False), QUICK)
    scene.open(0)
    assert await scene.causes(keys[:COUNT]) == [Cause.DONE] * COUNT
    assert [len(frame.items) for frame in scene.it.broker.settle_frames] == [1, COUNT]


async def test_results_are_sent_in_time_while_the_next_task_runs(kind, tmp_path, monkeypatch):
    async with holding_back(kind, tmp_path, monkeypatch, result_sender.HOLD_BACK_S_MAX) as scene:
        keys = scene.deliver(QUICK, (scene.gates[0], False), QUICK)
        assert await scene.causes(keys[:1]) == [Cause.DONE]


async def test_a_failure_is_sent_at_once(scene):
    keys = scene.deliver(QUICK, QUICK, (scene.gates[0], True), (scene.gates[1], False), QUICK)
    assert await scene.is_held(2)
    scene.open(0)
    assert await scene.causes(keys[:3]) == [Cause.DONE, Cause.DONE, Cause.ERROR]


async def test_results_are_sent_when_the_buffer_is_empty(scene):
    keys = await hold_back_two(scene, (scene.gates[1], False))
    scene.open(0)
    assert await scene.causes(keys[:3]) == [Cause.DONE] * 3


async def test_a_task_that_counts_as_started_is_settled_at_once(scene):
    keys = await hold_back_two(scene, (scene.gates[1], False), QUICK)
    broker = scene.it.broker
    # A sweep may have reported the scene's first task, which ran before results were held back.
    assert not [key for each in broker.of_type(Prefetch) for key in each.started if key in keys]
    scene.clock.advance(CONFIRM_AFTER_MS)
    await broker.until(lambda: any(keys[2] in each.started for each in broker.of_type(Prefetch)))
    scene.open(0)
    assert await scene.causes(keys[:3]) == [Cause.DONE] * 3


each_urgent_event = pytest.mark.parametrize(
    "event",
    [
        pytest.param(lambda scene: scene.deliver(QUICK, may_hold_back=False), id="an urgent task"),
        pytest.param(lambda scene: scene.deliver(QUICK, task_type="new"), id="a task of unknown length"),
        pytest.param(lambda scene: scene.clock.advance(PREFETCH_WAIT_MS_MAX + 1), id="an overdue buffer"),
        pytest.param(lambda scene: scene.it.worker.drain(), id="a drain"),
        pytest.param(lambda scene: scene.it.worker.stop_now(), id="a shutdown"),
        pytest.param(lambda scene: scene.it.broker.drop_connections(), id="a reconnection"),
    ],
)


@each_urgent_event
async def test_held_back_results_are_sent_after(scene, event):
    keys = await hold_back_two(scene, QUICK)
    event(scene)
    assert await scene.causes(keys[:2]) == [Cause.DONE] * 2


async def leave_two_in_the_mailbox(scene, **fields):
    """One result is held back, and two more have been posted since."""
    first, second = ((gate, False) for gate in scene.gates)
    keys = scene.deliver(QUICK, first, QUICK, second, QUICK, **fields)
    assert await scene.is_held(1)
    scene.open(0)
    await async_wait_until((scene.gates[1] / "start").exists)
    return keys[:3]


@each_urgent_event
async def test_later_results_do_not_wake_the_loop_until(event, kind, tmp_path, monkeypatch):
    monkeypatch.setattr(consumer, "SWEEP_S", 3600)
    async with holding_back(kind, tmp_path, monkeypatch) as scene:
        keys = await leave_two_in_the_mailbox(scene)
        await scene.it.session.connection.caught_up()
        assert scene.it.session.results.count == 1
        event(scene)
        assert await scene.causes(keys) == [Cause.DONE] * 3


async def test_a_result_in_the_mailbox_survives_a_late_cancel(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(consumer, "SWEEP_S", 3600)
    async with holding_back(kind, tmp_path, monkeypatch) as scene:
        keys = await leave_two_in_the_mailbox(scene)
        scene.it.broker.abort(keys[1])
        await scene.it.session.connection.caught_up()
        scene.open(1)
        assert await scene.causes(keys) == [Cause.DONE] * 3


async def test_a_result_in_the_mailbox_does_not_time_out(scene):
    keys = await leave_two_in_the_mailbox(scene, timeout_ms=10)
    await async_wait_until(lambda: scene.clock.advance(10) or keys[2] in scene.it.broker.settled)
    assert await scene.causes(keys) == [Cause.DONE] * 3


async def test_a_held_back_task_does_not_time_out(scene):
    keys = scene.deliver(QUICK, QUICK, (scene.gates[0], False), QUICK, timeout_ms=10)
    assert await scene.is_held(2)
    await async_wait_until(lambda: scene.clock.advance(10) or keys[2] in scene.it.broker.settled)
    assert await scene.causes(keys[:2]) == [Cause.DONE] * 2
