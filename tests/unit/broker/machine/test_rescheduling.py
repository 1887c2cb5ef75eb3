"""A delayed task moves to another time, and any other is refused with the reason."""

import pytest

from tests.unit.broker.machine.scenario import leased, spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain
from tq.broker.machine.commands import ChangeTask
from tq.errors import BadRequest, InvalidStatus, TaskNotFound
from tq.messages import TaskRef
from tq.messages.workflows import SLEEP
from tq.model.limits import TIME_MS_MAX
from tq.model.task import BLOCKED, COMPLETED, PENDING, RETRYING, SCHEDULED, Cause, FlowSpec


@pytest.fixture
def it():
    return Workflows()


def move(it, number, at_ms=0, shift_ms=0, priority=None):
    return it.reply(ChangeTask(task_id(number), priority, False, at_ms, shift_ms))


@pytest.mark.parametrize("shift_ms", [-400, 700])
@pytest.mark.parametrize("is_absolute", [False, True])
@pytest.mark.parametrize("cause", [None, Cause.SNOOZED, Cause.ERROR])
def test_it_runs_at_the_new_time(it, cause, is_absolute, shift_ms):
    it.submit(spec(1, delay_ms=0 if cause else 1_000))
    if cause:
        it.settle(1, cause=cause, delay_ms=1_000)
    reply = move(it, 1, it.now_ms + 1_000 + shift_ms) if is_absolute else move(it, 1, shift_ms=shift_ms)
    assert reply == TaskRef(task_id(1), RETRYING if cause == Cause.ERROR else SCHEDULED)
    it.node = it.node.restart()
    assert not leased(it.wait(999 + shift_ms))
    assert leased(it.wait(1)) == [1]


def test_a_resend_moves_no_later_wait(it):
    it.submit(spec(1, delay_ms=1_000))
    assert move(it, 1, it.now_ms).state == PENDING
    it.settle(1, cause=Cause.ERROR, delay_ms=5_000)
    assert (move(it, 1, it.now_ms).state, it.task(1).due_ms) == (RETRYING, it.now_ms + 5_000)
    at_ms = it.now_ms
    it.wait(5_000)
    it.finish(1)
    assert move(it, 1, at_ms).state == COMPLETED
    assert "ended as completed and cannot be rescheduled" in move(it, 1, at_ms + 1).text


def test_it_keeps_its_keys_and_can_change_its_priority(it):
    debounce = FlowSpec(debounce_ms=100, debounce_key="k")
    it.submit(spec(1, unique_key="u", delay_ms=100), spec(2, flow=debounce))
    for number in (1, 2):
        move(it, number, shift_ms=900, priority=7)
    it.submit(spec(3, unique_key="u"), spec(4, flow=debounce))
    tasks = it.machine.state.live_tasks.values()
    assert [(task.due_ms - it.now_ms, task.policy.priority) for task in tasks] == [(1_000, 7)] * 2


def test_a_dependent_still_waits_for_its_dependency(it):
    it.submit(spec(1), spec(2, dependencies=[1], delay_ms=100), spec(3, dependencies=[1]))
    assert move(it, 2, shift_ms=400).state == BLOCKED
    assert "has no delay left" in move(it, 3, shift_ms=400).text
    it.finish(1)
    assert it.task(2).due_ms == it.now_ms + 500


def test_a_refusal_says_why_and_changes_nothing(it):
    it.submit(spec(1), spec(2), spec(3), spec(4, delay_ms=100, expires_at_ms=it.now_ms + 1_100))
    it.wait_for(2, SLEEP, "nap", 60_000)
    it.suspend(2)
    it.settle(3, cause=Cause.ERROR, park_reason="it does not fit")
    it.send(chain(5, call(6), call(7)))
    reasons = {1: "no delay left", 2: "sleep", 3: "for a worker", 4: "expire", 5: "workflow", 7: "workflow"}
    for number, reason in reasons.items():
        before = it.task(number).record()
        reply = move(it, number, shift_ms=1_000, priority=1)
        assert isinstance(reply, InvalidStatus) and reason in reply.text
        assert it.task(number).record() == before
    assert isinstance(move(it, 4, shift_ms=TIME_MS_MAX), BadRequest)
    assert isinstance(move(it, 8, shift_ms=1), TaskNotFound)
