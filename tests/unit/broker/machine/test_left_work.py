"""The compensations of calls, and the finished work that a task names when it has none."""

import msgpack
import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, parts
from tq.broker.machine.commands import CancelTask, RetryTask, SettleTasks, WaitForStep
from tq.broker.machine.workflows import members, passes, submit
from tq.errors import PayloadTooLarge
from tq.messages import SettleItem
from tq.messages.workflows import CALL, SIGNAL
from tq.model.task import DEAD_LETTER, Cause
from tq.workflows.tree import plan_compensation


class Broker(Workflows):
    def call(self, name, child, undo=None):
        (part,) = parts(child, self.ref(1, name))
        return self.reply(part._replace(compensation=undo and plan_compensation(undo, lambda: b"", child)))

    def receive(self, name, **fields):
        return self.reply(WaitForStep(self.ref(1, name), CALL, position=1, **fields))

    def stop(self):
        self.cancel(1, force=True)
        self.free_revoked_slots()
        self.drain_agenda()
        return self.record(1).reason


@pytest.fixture
def broker(monkeypatch):
    """Task 1 is running. Patches last until the log has been replayed."""
    broker = Broker()
    broker.submit(spec(1))
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


@pytest.mark.parametrize(
    ("child", "result"), [(call(2), 7), (call(2, is_raw=True), b"\x07"), (chain(9, call(2)), 7)]
)
def test_a_call_is_compensated_with_its_result_although_the_caller_never_saw_it(broker, child, result):
    broker.call("book", child, call(3))
    broker.suspend(1)

    done = SettleItem(task_id(2), broker.token(2), result=msgpack.packb(7))
    broker.apply(SettleTasks(b"w1", (done,)))

    assert "compensated" not in broker.stop()
    assert (broker.running(), broker.arguments(3)) == ([3], [result])


@pytest.mark.parametrize("ending", [("fail", "fail"), ("finish", "finish")])
def test_a_call_is_not_compensated_if_it_fails_or_its_caller_completes(broker, ending):
    broker.call("book", call(2), call(3))

    for end, number in zip(ending, (2, 1), strict=True):
        getattr(broker, end)(number)

    assert not broker.machine.state.live_tasks


def test_a_child_that_is_retried_after_its_caller_has_failed_is_compensated(broker):
    broker.call("book", call(2), call(3))
    broker.fail(1)
    broker.wait(5_000)
    broker.free_revoked_slots()
    broker.retry(2)

    broker.finish(2, "ticket")

    assert (broker.state(1), broker.arguments(3)) == (DEAD_LETTER, ["ticket"])


def test_a_child_that_completes_just_after_its_caller_is_not_compensated(broker):
    broker.call("book", call(2), call(3))

    broker.settle(1, 2, result=b"\x01")

    assert not broker.machine.state.live_tasks


def test_a_large_compensation_is_refused_with_its_call(broker, monkeypatch):
    monkeypatch.setattr(submit, "COMPENSATION_BYTES_MAX", 10)

    refusal = broker.call("book", call(2), call(3))

    assert isinstance(refusal, PayloadTooLarge) and "the limit is 10" in refusal.text
    assert broker.running() == [1]


def test_a_cancelled_task_names_the_calls_that_it_had_not_received(broker):
    for number in range(2, 10):
        broker.call(f"c{number}", call(number))
        broker.finish(number)
    broker.receive("c2")

    assert "finished work of the calls 'c3', 'c4', 'c5', 'c6', 'c7' and 2 more may not be" in broker.stop()


@pytest.mark.parametrize("is_done_first", [False, True])
def test_a_call_that_lost_a_race_and_completed_is_named(broker, is_done_first):
    broker.call("book", call(2))
    actions = [lambda: broker.receive("book", is_cancelled=True), lambda: broker.finish(2)]
    for act in reversed(actions) if is_done_first else actions:
        act()

    broker.fail(1)

    assert broker.record(1).reason.startswith("fatal: ValueError: broken; finished work of the call 'book' ")


def test_a_call_is_not_named_once_a_compensation_follows_it(broker):
    broker.call("book", call(2))
    broker.finish(2)
    broker.compensate(1, "undo", call(3))

    assert "finished work" not in broker.stop()


def test_a_call_is_not_named_once_a_later_run_has_got_as_far_as_it_could(broker):
    broker.call("book", call(2))
    broker.suspend(1)
    broker.finish(2)
    broker.wait_for(1, SIGNAL, "go")
    broker.suspend(1)

    assert "finished work" not in broker.stop()


@pytest.mark.parametrize("child", [call(2), chain(8, chain(9, call(2)))])
def test_a_call_is_named_if_the_compensations_inside_it_have_lapsed(broker, child):
    broker.call("trip", child)
    broker.compensate(2, "undo", call(3))
    broker.finish(2)
    broker.receive("trip")

    assert "the call 'trip'" in broker.stop()


def test_a_compensation_is_not_named_for_compensations_of_its_own(broker):
    broker.compensate(1, "undo", call(2))
    broker.fail(1)
    broker.compensate(2, "redo", call(3))

    broker.finish(2)

    assert broker.owner(1).uncompensated_calls == ()


def test_a_cancelled_task_names_the_step_after_which_its_worker_was_lost(broker):
    broker.save(1, "charge")
    broker.settle(1, cause=Cause.CRASH)

    assert broker.stop().endswith("its worker was lost after the step 'charge', which may not be compensated")


def test_a_task_that_is_cancelled_while_it_discards_its_steps_names_none(broker, monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 1)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 1)
    broker.save(1, "first")
    broker.call("book", call(2))
    broker.finish(2)
    broker.stop()
    broker.apply(RetryTask(task_id(1), -1, True))
    while broker.owner(1).steps > 1:
        broker.wait(1)

    broker.apply(CancelTask(task_id(1), True))

    assert broker.owner(1).is_restarting and "finished work" not in broker.record(1).reason


def test_a_chain_repeats_the_error_of_its_member_without_its_left_work():
    broker = Broker()
    broker.send(chain(8, chain(9, call(1))))
    broker.call("book", call(2))
    broker.finish(2)
    broker.receive("book", is_cancelled=True)

    broker.fail(1)

    assert "the call 'book'" in broker.record(1).reason
    assert [broker.record(each).reason.partition("; its member")[0] for each in (8, 9)] == [
        "ValueError: broken"
    ] * 2


def test_compensations_lapse_when_a_member_of_a_chain_without_a_caller_completes(broker):
    broker.send(chain(9, call(2), call(3)))
    broker.compensate(2, "undo", call(4))
    broker.finish(2)
    assert broker.running() == [1, 3]

    broker.fail(3)
    broker.drain_agenda()

    assert broker.running() == [1]
