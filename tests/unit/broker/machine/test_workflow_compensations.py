"""Compensations, and tasks that start over."""

import pytest

from tests.unit.broker.machine.scenario import open_command, spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group, parts
from tq.broker.machine.commands import (
    AbandonAttempt,
    CancelTask,
    DeleteTasks,
    RecordStep,
    RetryTask,
    SaveCompensation,
)
from tq.broker.machine.workflows import members, passes, submit
from tq.errors import BrokerUnavailable, InvalidStatus, LeaseLost, PayloadTooLarge
from tq.messages import Purged, TaskRef
from tq.messages.workflows import CALL, DONE, FAILED, SIGNAL, WAITING
from tq.model.ids import to_text
from tq.model.task import BLOCKED, CANCELLED, COMPLETED, DEAD_LETTER, PENDING, Cause


@pytest.fixture
def broker(monkeypatch):
    """Task 1 is running. Patches last until the log has been replayed."""
    broker = Workflows()
    broker.submit(spec(1))
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


@pytest.fixture
def small_slices(monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 1)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 1)


def cancel_while_waiting(broker):
    broker.wait_for(1, SIGNAL, "go")
    broker.suspend(1)
    broker.cancel(1)


def cancel_while_running(broker):
    broker.cancel(1, force=True)
    broker.free_revoked_slots()


@pytest.mark.parametrize("end", [lambda broker: broker.fail(1), cancel_while_waiting, cancel_while_running])
def test_compensations_run_once_newest_first_and_one_after_another(broker, end):
    broker.compensate(1, "release", call(2))
    broker.save(1, "charge")
    broker.compensate(1, "refund", chain(9, call(3), call(4)))
    broker.compensate(1, "refund", call(5))
    assert list(broker.machine.state.live_tasks) == [task_id(1)]

    end(broker)

    for number in (3, 4, 2):
        broker.node = broker.node.restart()
        assert broker.running() == [number]
        broker.finish(number)
    assert not broker.machine.state.live_tasks


def test_a_completed_task_is_not_compensated(broker):
    broker.compensate(1, "release", call(2))
    broker.send(call(3), broker.ref(1, "child"))
    broker.finish(3)
    broker.finish(1)
    assert not broker.machine.state.live_tasks
    broker.forget(1)
    assert broker.is_empty()


def test_a_failed_compensation_does_not_stop_the_next_and_is_retried_alone(broker):
    broker.compensate(1, "release", call(2))
    broker.compensate(1, "refund", call(3))
    broker.fail(1)
    broker.fail(3)
    assert broker.running() == [2]
    broker.retry(3)
    broker.fail(3)
    broker.finish(2)

    broker.retry(3)

    assert (broker.running(), broker.state(1)) == ([3], DEAD_LETTER)
    assert "have not ended" in broker.restart(1).text
    broker.finish(3)
    assert isinstance(broker.restart(1), TaskRef)


def test_a_compensation_that_cannot_be_sent_records_why(broker):
    broker.compensate(1, "release", call(2))
    broker.compensate(1, "refund", call(1))
    broker.fail(1)
    step = broker.machine.state.workflows.stored.step(broker.record(1).seq, 1)
    assert (step.state, broker.running()) == (FAILED, [2])
    assert "already in use" in step.error


def test_the_expiry_of_a_compensation_counts_from_when_it_is_sent(broker):
    broker.compensate(1, "release", call(2, expires_at_ms=broker.now_ms + 1_000))
    broker.wait(5_000)
    broker.fail(1)
    assert broker.running() == [2]


def test_a_large_compensation_is_refused(broker, monkeypatch):
    monkeypatch.setattr(submit, "COMPENSATION_BYTES_MAX", 10)
    assert isinstance(broker.compensate(1, "release", call(2)), PayloadTooLarge)


def test_a_cancelled_attempt_can_save_until_it_is_settled_and_compensations_wait_for_it(broker):
    step, undo = broker.ref(1, "reserve"), broker.ref(1, "release")
    broker.cancel(1, force=True)

    assert broker.reply(RecordStep(step, b"room")).state == DONE
    assert broker.reply(SaveCompensation(undo, parts(call(2))[0].nodes)) == TaskRef(task_id(1), CANCELLED)
    assert broker.running() == []

    broker.free_revoked_slots()
    assert broker.running() == [2]
    assert isinstance(broker.reply(SaveCompensation(step, parts(call(3))[0].nodes)), LeaseLost)


@pytest.mark.parametrize(
    ("version", "code", "is_listed", "is_awaited"),
    [(7, "v1", True, True), (7, "v1", False, False), (7, "", True, False), (6, "v1", True, False)],
)
def test_a_cancelled_attempt_can_save_after_its_worker_has_reconnected(version, code, is_listed, is_awaited):
    broker = Workflows(version=version)
    broker.submit(spec(1))
    step = broker.ref(1, "reserve")
    holds = ((step.task_id, step.token),) if is_listed else ()
    broker.cancel(1, force=True)

    registered = broker.reply(open_command("w1", 100, holds=holds)._replace(code=code))

    assert registered.lost == (() if is_awaited else holds)
    assert isinstance(broker.reply(RecordStep(step, b"room")), LeaseLost) != is_awaited
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


def test_an_abandoned_attempt_keeps_its_slot_but_does_not_hold_back_compensations(broker):
    broker.compensate(1, "release", call(2))
    lease = task_id(1), broker.token(1)
    broker.cancel(1, force=True)
    broker.apply(AbandonAttempt(*lease))
    assert (broker.running(), list(broker.machine.state.sessions[b"w1"].revoked)) == ([2], [lease])


def test_a_lost_worker_does_not_hold_back_compensations(broker):
    broker.compensate(1, "release", call(2))
    broker.cancel(1, force=True)
    broker.close()
    assert broker.state(2) == PENDING


def test_compensations_wait_for_running_descendants_and_for_their_compensations(broker):
    broker.compensate(1, "refund", call(2))
    broker.call_and_wait(1, group(9, call(3), call(4)))
    broker.compensate(3, "unpublish", call(5))
    first, second = broker.token(3), broker.token(4)

    broker.cancel(1)
    assert broker.running() == []
    broker.settle_late(3, first)
    assert broker.running() == [5]
    broker.finish(5)
    assert broker.running() == []
    broker.settle_late(4, second)
    assert broker.running() == [2]


def test_deleting_a_task_does_not_drop_its_compensations(broker, small_slices):
    broker.compensate(1, "release", call(2))
    broker.compensate(1, "refund", call(3))
    assert broker.apply(CancelTask(task_id(1), True), DeleteTasks((task_id(1),))).replies[1] == Purged(
        1, False
    )
    broker.free_revoked_slots()
    for number in (3, 2):
        broker.drain_agenda()
        assert broker.running() == [number]
        broker.finish(number)
    broker.drain_agenda()
    assert broker.is_empty()


def test_a_compensated_task_can_only_start_over(broker):
    broker.save(1, "reserve", b"first")
    broker.compensate(1, "release", call(2))
    broker.fail(1)
    assert "have not ended" in broker.restart(1).text
    broker.finish(2)
    assert "retry with restart" in broker.retry(1).replies[0].text

    broker.restart(1)

    assert broker.save(1, "reserve", b"second").value == b"second"
    broker.fail(1)
    assert broker.running() == [], "the old compensation is gone"
    assert isinstance(broker.retry(1).replies[0], TaskRef)


def test_restarting_the_root_cause_restarts_its_compensated_caller(broker):
    broker.compensate(1, "release", call(2))
    broker.call_and_wait(1, chain(9, call(3)))
    broker.fail(3)
    broker.wait_for(1, CALL, "child")
    broker.fail(1)
    broker.finish(2)
    assert f"task {to_text(task_id(1))} has compensations" in broker.retry(3).replies[0].text

    assert broker.restart(3).task_id == task_id(1)

    assert (broker.running(), broker.owner(1).steps) == ([1], 0)


def test_a_workflow_with_a_compensated_member_restarts_only_its_failed_members(broker):
    broker.finish(1)
    broker.send(chain(9, call(2), call(3), call(4)))
    broker.finish(2, "two")
    broker.compensate(3, "release", call(5))
    broker.fail(3)
    broker.finish(5)
    assert f"task {to_text(task_id(3))} has compensations" in broker.retry(9).replies[0].text

    broker.restart(9)

    assert (broker.running(), broker.arguments(3), broker.owner(3).steps) == ([3], ["two"], 0)


def test_a_retried_caller_is_told_why_its_compensated_child_stays_cancelled(broker):
    broker.call_and_wait(1, call(2))
    broker.compensate(2, "release", call(3))
    broker.cancel(1)
    broker.free_revoked_slots()
    broker.finish(3)
    broker.retry(1)
    step = broker.wait_for(1, CALL, "child")
    assert step.state == FAILED and "retry with restart" in step.error


def test_a_failed_call_can_be_retried_while_its_caller_may_still_complete(broker):
    broker.compensate(1, "release", call(2))
    broker.send(call(3), broker.ref(1, "child"))
    broker.fail(3)
    broker.retry(3)
    assert (broker.running(), broker.owner(1).compensating) == ([1, 3], 0)


def test_a_restart_takes_several_entries_and_holds_the_task_meanwhile(broker, small_slices):
    broker.finish(1)
    broker.send(chain(9, call(2), call(3)))
    broker.drain_agenda()
    broker.signal(2, "go")
    for occurrence in range(1, 9):
        broker.save(2, "part", occurrence=occurrence)
    broker.send(group(8, call(4), call(5)), broker.ref(2, "child"))
    broker.fail(2)
    broker.drain_agenda()
    broker.free_revoked_slots()
    broker.drain_agenda()

    assert broker.restart(2) == TaskRef(task_id(2), BLOCKED)
    assert broker.wait_reason(2).startswith("starting over")
    assert isinstance(broker.signal(2, "go"), BrokerUnavailable)
    assert isinstance(broker.retry(4).replies[0], InvalidStatus)
    broker.node = broker.node.restart()
    assert broker.drain_agenda() > 8

    assert broker.running() == [2]
    assert broker.wait_for(2, SIGNAL, "go").state == WAITING
    assert broker.send(group(8, call(4), call(5)), broker.ref(2, "child")) == TaskRef(task_id(8), BLOCKED)


def test_a_restart_that_was_cancelled_continues_on_retry(broker):
    broker.save(1, "reserve", b"first")
    broker.call_and_wait(1, call(2))
    broker.cancel(1)
    broker.restart(1)
    assert broker.state(1) == BLOCKED, "the child has not stopped"
    broker.cancel(1)
    broker.retry(1)
    broker.free_revoked_slots()
    assert broker.save(1, "reserve", b"second").value == b"second"


def test_a_restarted_member_waits_for_its_turn(broker):
    broker.finish(1)
    broker.send(chain(9, call(2), call(3)))
    broker.signal(3, "early")
    broker.fail(2)
    broker.apply(RetryTask(task_id(9), -1, True))
    assert broker.running() == [2]
    broker.finish(2)
    broker.finish(3)
    assert broker.state(9) == COMPLETED


def test_restarting_a_task_without_steps_retries_it(broker):
    broker.settle(1, cause=Cause.FATAL)
    assert broker.restart(1) == TaskRef(task_id(1), PENDING)
