"""A call that its task has cancelled stops its child, and a child that completes all the same is undone."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group, parts
from tq.broker.engine.queries.runs import find_run_id
from tq.broker.machine.commands import CancelTask, DeleteTasks, RetryTask, WaitForStep
from tq.broker.machine.handlers import submit
from tq.broker.machine.workflows import members, passes
from tq.broker.machine.workflows.finishing import FINISH_MS
from tq.errors import InvalidStatus
from tq.messages.workflows import CALL, DONE, FAILED, TIMED_OUT, WAITING
from tq.model.task import BLOCKED, CANCELLED, COMPLETED, IN_PROGRESS, PENDING
from tq.workflows.results import find_reference
from tq.workflows.tree import plan_compensation

REFUND = 100


@pytest.fixture
def broker(monkeypatch):
    """Task 1 is running. What a test patches still holds for the replay."""
    broker = Workflows()
    broker.submit(spec(1))
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


def pay(broker, child=None, undo=None, name="pay"):
    broker.call_with_undo(1, name, child or call(2), undo or call(REFUND))


def stop(broker, name="pay", stops_child=True):
    ref = broker.ref(1, name)
    return broker.reply(WaitForStep(ref, CALL, position=1, is_cancelled=True, stops_child=stops_child))


def ask(broker):
    return broker.wait_for(1, CALL, "pay")


def test_a_child_without_a_compensation_is_cancelled_at_once_and_nobody_else_can_retry_it(broker):
    broker.send(call(2), broker.ref(1, "pay"))

    assert stop(broker) == stop(broker)
    broker.free_revoked_slots()

    assert broker.state(2) == CANCELLED
    assert isinstance(broker.retry_from(2, ""), InvalidStatus)


def test_a_cancellation_without_the_hint_leaves_the_child_running(broker):
    pay(broker)
    stop(broker, stops_child=False)
    broker.wait(FINISH_MS)
    broker.finish(2)
    assert (broker.running(), ask(broker).state) == ([1], DONE)


@pytest.mark.parametrize(("ending", "state"), [("finish", DONE), ("fail", FAILED)])
def test_a_child_that_has_ended_and_needs_no_undoing_keeps_its_outcome(broker, ending, state):
    broker.send(call(2), broker.ref(1, "pay"))
    getattr(broker, ending)(2)
    assert not stop(broker).is_stopped
    assert ask(broker).state == state


def test_a_waiting_child_with_a_compensation_is_cancelled_at_once(broker):
    pay(broker, call(2, queue="idle"))
    stop(broker)
    assert (broker.state(2), broker.running()) == (CANCELLED, [1])


def test_running_children_get_their_own_time_also_on_a_restarted_node(broker, monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 1)
    for number in (2, 3, 4):
        pay(broker, call(number), call(REFUND + number), f"pay {number}")
        stop(broker, f"pay {number}")
        broker.wait(1_000)
    broker.finish(4, "receipt")
    assert broker.arguments(REFUND + 4) == ["receipt"]
    broker.node = broker.node.restart()

    broker.wait(FINISH_MS - 3_000)
    assert (broker.state(2), broker.state(3)) == (CANCELLED, IN_PROGRESS)
    broker.wait(1_000)

    assert (broker.state(3), broker.running()) == (CANCELLED, [1, REFUND + 4])
    assert not broker.machine.state.workflows.alarms


@pytest.mark.parametrize("is_completed_first", [False, True])
@pytest.mark.parametrize("ending", ["finish", "fail", "continue_as_new", "cancel"])
def test_the_compensation_is_sent_once_and_outlives_its_task(broker, ending, is_completed_first):
    pay(broker, undo=chain(REFUND, call(REFUND + 1, queue="idle"), result_ttl_ms=1_000))
    broker.send(call(3), broker.ref(1, "other"))
    if is_completed_first:
        broker.finish(2, "receipt")
    stop(broker)

    broker.cancel(1, force=True) if ending == "cancel" else getattr(broker, ending)(1)
    if not is_completed_first:
        assert broker.state(2) == IN_PROGRESS
        assert ending == "continue_as_new" or broker.state(3) == CANCELLED
        broker.finish(2, "receipt")
    broker.free_revoked_slots()
    if ending == "continue_as_new":
        broker.finish(1)
    broker.apply(DeleteTasks((task_id(1),)))
    broker.drain_agenda()

    assert (broker.state(REFUND + 1), broker.arguments(REFUND + 1)) == (PENDING, ["receipt"])
    assert len(broker.machine.state.live_tasks) == 2
    assert not broker.task(REFUND).extras.result_ttl_ms
    broker.cancel(REFUND)
    broker.apply(DeleteTasks((task_id(REFUND),)))
    assert broker.is_empty()


@pytest.mark.parametrize("ending", ["finish", "fail"])
@pytest.mark.parametrize("then", ["times out before the end", "times out after the end", "resumes"])
def test_the_tasks_reason_names_a_child_that_ran_out_of_time(broker, ending, then):
    pay(broker)
    stop(broker)
    if then != "times out after the end":
        broker.wait(FINISH_MS)
        broker.free_revoked_slots()
    if then == "resumes":
        ask(broker)
        broker.finish(2)

    getattr(broker, ending)(1)
    broker.wait(FINISH_MS)
    broker.free_revoked_slots()

    text = "; finished work of the call 'pay' may not be compensated (cancelled while still running)"
    assert broker.record(1).reason.endswith(text) == (then != "resumes")


@pytest.mark.parametrize("ending", ["finish", "fail"])
@pytest.mark.parametrize("call_is", ["cancelled", "timed out", "left open"])
def test_the_reason_names_such_a_child_of_an_earlier_round(broker, ending, call_is):
    if call_is == "timed out":
        pay_within_a_second(broker, call(2))
        ask(broker)
        broker.suspend(1)
        broker.wait(FINISH_MS)
    else:
        pay(broker)
    if call_is == "cancelled":
        stop(broker)

    for _ in range(2):
        broker.continue_as_new(1)
        broker.wait(FINISH_MS)
        broker.free_revoked_slots()
    getattr(broker, ending)(1)

    text = "; finished work of the call 'pay' may not be compensated (cancelled while still running)"
    assert broker.record(1).reason.endswith(text)


@pytest.mark.parametrize("call_is", ["cancelled", "timed out"])
def test_the_reason_names_a_child_whose_worker_was_lost_while_it_had_time_to_finish(broker, call_is):
    broker.open("w2", queues=("cards",))
    if call_is == "cancelled":
        pay(broker, call(2, queue="cards"))
        stop(broker)
    else:
        pay_within_a_second(broker, call(2, queue="cards"))
        ask(broker)
        broker.suspend(1)
    assert broker.state(2) == IN_PROGRESS

    broker.close("w2")
    broker.wait(FINISH_MS)
    broker.finish(1)

    assert "finished work of the call 'pay' may not be compensated" in broker.record(1).reason


@pytest.mark.parametrize("child_is", ["running", "completed", "received", "replayed", "waiting"])
def test_a_new_round_undoes_the_call_that_it_leaves_open(broker, child_is):
    pay(broker, call(2, queue="idle" if child_is == "waiting" else "default"))
    if child_is == "replayed":  # the next run finds the result among its steps, and does not ask
        broker.suspend(1)
    if child_is in ("completed", "received", "replayed"):
        broker.finish(2, "receipt")
    if child_is == "received":
        ask(broker)

    broker.continue_as_new(1)
    if child_is == "running":
        assert broker.running() == [2]
        broker.finish(2, "receipt")
    broker.finish(1)

    assert broker.record(1).reason == ""
    if child_is in ("running", "completed"):
        assert (broker.running(), broker.arguments(REFUND)) == ([REFUND], ["receipt"])
    else:
        assert not broker.machine.state.live_tasks


@pytest.mark.parametrize("is_undone_first", [False, True])
@pytest.mark.parametrize("ending", ["finish", "continue_as_new"])
def test_a_large_result_outlives_its_caller_for_the_compensation(
    broker, monkeypatch, ending, is_undone_first
):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 5)
    pay(broker, chain(2, group(3, call(4))))
    broker.finish(4, "receipt")
    stop(broker)
    assert find_reference(broker.payload(REFUND))[0].task_id == task_id(3)
    if is_undone_first:
        broker.finish(REFUND)

    getattr(broker, ending)(1)
    if ending == "continue_as_new":
        broker.finish(1)
    for number in (1, 2):
        broker.apply(DeleteTasks((task_id(number),), spares_dependencies=True))

    if not is_undone_first:
        broker.fail(REFUND)
        broker.node = broker.node.restart()
        broker.apply(DeleteTasks((task_id(2),), spares_dependencies=True), RetryTask(task_id(REFUND), -1))
        assert broker.result(4) == "receipt"
        assert find_run_id(broker.machine.state.workflows.stored, broker.record(4).member) == task_id(2)
        broker.finish(REFUND)
    broker.apply(DeleteTasks((task_id(REFUND), task_id(2)), spares_dependencies=True))
    assert broker.is_empty()


def pay_within_a_second(broker, child):
    (part,) = parts(child, broker.ref(1, "pay"))
    broker.reply(part._replace(timeout_ms=1_000, compensation=plan_compensation(call(REFUND), bytes, child)))
    broker.suspend(1)
    broker.wait(1_000)


def test_a_running_child_that_completes_just_after_the_timeout_is_received_and_can_be_undone(broker):
    pay_within_a_second(broker, call(2))
    assert ask(broker).state == WAITING
    broker.suspend(1)
    broker.wait(FINISH_MS - 1)
    broker.finish(2, "receipt")

    assert ask(broker).state == DONE
    broker.fail(1)
    assert broker.arguments(REFUND) == ["receipt"]


@pytest.mark.parametrize("is_running", [False, True])
def test_a_child_that_outlasts_the_timeout_is_cancelled_and_named_if_it_was_running(broker, is_running):
    pay_within_a_second(broker, call(2, queue="default" if is_running else "idle"))
    if is_running:
        ask(broker)
        broker.suspend(1)
        broker.wait(FINISH_MS)
        broker.free_revoked_slots()

    assert (ask(broker).state, broker.state(2)) == (TIMED_OUT, CANCELLED)
    broker.finish(1)
    assert ("'pay' may not be compensated" in broker.record(1).reason) == is_running


def test_a_compensation_that_has_been_purged_is_not_sent_again(broker):
    pay(broker)
    stop(broker)
    broker.finish(2)
    broker.finish(REFUND)
    broker.apply(DeleteTasks((task_id(REFUND),)))

    assert ask(broker).is_undone
    assert broker.running() == [1]


def test_a_failed_task_still_waits_for_its_other_children(broker):
    pay(broker)
    pay(broker, call(3), call(REFUND + 1), "other")
    stop(broker)
    broker.fail(1)
    broker.finish(2)
    assert broker.running() == [3, REFUND]
    broker.finish(3)
    assert broker.running() == [REFUND, REFUND + 1]


def test_a_cancel_during_a_new_round_waits_for_the_child(broker):
    pay(broker)
    stop(broker)
    broker.continue_as_new(1)
    broker.apply(CancelTask(task_id(1), False))
    broker.finish(2)
    assert broker.running() == [REFUND]


def test_a_child_that_still_runs_is_resumed_when_the_task_asks_again(broker):
    pay(broker)
    stop(broker)

    assert (ask(broker).is_stopped, ask(broker).is_cancelled) == (False, False)
    broker.wait(FINISH_MS)
    broker.finish(2)

    assert (ask(broker).state, broker.running()) == (DONE, [1])
    broker.fail(1)
    assert broker.running() == [REFUND]


def test_a_cancelled_child_is_revived_once_it_has_stopped(broker):
    broker.send(call(2), broker.ref(1, "pay"))
    stop(broker)
    assert ask(broker).state == WAITING
    broker.suspend(1)
    assert broker.state(1) == BLOCKED

    broker.free_revoked_slots()

    assert (ask(broker).state, broker.running()) == (WAITING, [1, 2])


def test_a_child_that_has_failed_in_its_time_gives_its_failure(broker):
    pay(broker)
    stop(broker)
    broker.fail(2)
    assert (ask(broker).error, broker.running()) == ("fatal: ValueError: broken", [1])


def test_an_undone_call_names_its_compensation_until_that_has_completed(broker):
    pay(broker, group(2, call(3)))
    broker.finish(3)
    stop(broker)
    broker.suspend(1)

    assert (ask(broker).is_undone, ask(broker).undo_id) == (True, task_id(REFUND))
    broker.finish(REFUND)
    assert (ask(broker).is_undone, ask(broker).undo_id) == (True, None)


def test_a_child_that_has_compensated_itself_is_undone(broker):
    broker.send(call(2), broker.ref(1, "pay"))
    broker.compensate(2, "undo", call(REFUND))
    stop(broker)
    broker.free_revoked_slots()
    assert ask(broker).state == WAITING

    broker.finish(REFUND)

    assert (ask(broker).is_undone, ask(broker).undo_id) == (True, None)


def test_a_retry_from_an_undone_call_is_refused_because_its_child_would_keep_its_keys(broker):
    pay(broker)
    stop(broker)
    broker.finish(2)
    broker.fail(1)
    assert "has been compensated" in broker.retry_from(1, "pay").text


def test_a_refused_compensation_is_the_calls_error(monkeypatch):
    broker = Workflows()
    broker.submit(spec(1))
    pay(broker, undo=call(REFUND, queue="new"))
    broker.finish(2)
    monkeypatch.setattr(submit, "QUEUE_TYPES_MAX", 1)

    assert "its compensation was refused" in stop(broker).error
    assert (ask(broker).state, ask(broker).is_undone) == (FAILED, False)


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_compensation_whose_id_is_in_use_is_not_sent_again(broker, is_finished):
    broker.submit(spec(REFUND))
    if is_finished:
        broker.finish(REFUND)
    pay(broker)
    broker.finish(2)
    stop(broker)
    assert broker.state(REFUND) == (COMPLETED if is_finished else IN_PROGRESS)
    assert is_finished or broker.task(REFUND).extras is None
