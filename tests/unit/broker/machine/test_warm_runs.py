"""A run that gets the outcome of its wait without a suspension."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call
from tq.broker.machine.commands import AddSignal, CancelTask, ResumeRun, WaitForStep
from tq.broker.machine.effects import WaitDecided
from tq.errors import InvalidStatus, LeaseLost
from tq.messages.workflows import CALL, DONE, SIGNAL, SLEEP, WAITING
from tq.model.task import BLOCKED, CANCELLED


@pytest.fixture
def broker():
    broker = Workflows()
    broker.submit(spec(1))
    return broker


def resume(broker, kind, name):
    return broker.reply(ResumeRun(broker.ref(1, name), kind))


def receive_warm(broker):
    broker.wait_for(1, SIGNAL, "go")
    assert resume(broker, SIGNAL, "go").state == WAITING
    outcome = broker.apply(
        AddSignal(task_id(1), "go", task_id(9), b"v"), ResumeRun(broker.ref(1, "go"), SIGNAL)
    )
    assert (outcome.effects, outcome.replies[1].value) == ([WaitDecided(task_id(1))], b"v")


def test_a_cancel_needs_force_only_once_the_run_has_continued(broker):
    receive_warm(broker)
    assert isinstance(broker.reply(CancelTask(task_id(1), False)), InvalidStatus)

    broker.wait_for(1, SIGNAL, "next")
    late = ResumeRun(broker.ref(1, "next"), SIGNAL)

    assert broker.reply(CancelTask(task_id(1), False)).state == CANCELLED
    assert isinstance(broker.reply(late), LeaseLost)
    assert broker.record(1).reason == "cancelled while it waited"


def test_giving_way_at_the_next_wait_does_not_wake_the_task_even_after_a_resend(broker):
    receive_warm(broker)
    broker.wait_for(1, SIGNAL, "next")

    assert resume(broker, SIGNAL, "go").value == b"v"
    broker.suspend(1)

    assert (broker.state(1), broker.task(1).attempts) == (BLOCKED, 0)


def test_continuing_as_new_does_not_return_the_signal_to_the_inbox(broker):
    receive_warm(broker)

    broker.continue_as_new(1)
    broker.drain_agenda()

    assert broker.wait_for(1, SIGNAL, "go").state == WAITING


def test_the_wait_of_another_branch_stays_open(broker):
    broker.wait_for(1, SIGNAL, "go")
    broker.wait_for(1, SIGNAL, "other")
    broker.signal(1, "go")

    assert resume(broker, SIGNAL, "go").state == DONE
    assert len(broker.owner(1).waits) == 1


def test_it_opens_neither_a_new_wait_nor_a_cancelled_one(broker):
    broker.reply(WaitForStep(broker.ref(1, "nap"), SLEEP, 1_000, position=1, is_cancelled=True))

    assert resume(broker, SLEEP, "nap").state == resume(broker, SLEEP, "other").state == WAITING

    assert ([step.is_cancelled for step in broker.listed(1)], broker.owner(1).waits) == ([True], ())


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_only_a_call_that_the_code_may_have_missed_is_named_as_left_work(broker, is_cancelled):
    for number, name in (2, "first"), (3, "second"):
        broker.send(call(number), broker.ref(1, name))
        broker.finish(number)
        assert resume(broker, CALL, name).state == DONE

    if is_cancelled:
        broker.apply(CancelTask(task_id(1), True))
        broker.free_revoked_slots()
    else:
        broker.fail(1)
    broker.drain_agenda()

    reason = broker.record(1).reason
    assert ("'first'" in reason, "'second'" in reason) == (False, is_cancelled)


def test_the_reason_names_the_worker_only_while_the_run_waits(broker):
    def reason():
        return broker.machine.wait_reason(broker.task(1), is_warm=True)

    receive_warm(broker)
    assert reason().startswith("running on worker")
    broker.wait_for(1, SIGNAL, "next")
    assert reason() == f"waiting for the signal 'next'; warm on worker {broker.task(1).lease.worker_id}"
    broker.suspend(1)
    assert reason() == "waiting for the signal 'next'"
