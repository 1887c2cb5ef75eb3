"""Failures in durable tasks and workflows: saved, timed out, tolerated, and traced to their root cause."""

import msgpack
import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group, parts
from tq.broker.machine.commands import AddSignal, RecordStep, WaitForStep
from tq.broker.machine.workflows import members, ordered_keys, passes
from tq.errors import BrokerUnavailable, InvalidStatus
from tq.messages import TaskRef
from tq.messages.workflows import CALL, DONE, FAILED, GROUP, SIGNAL, SLEEP, TIMED_OUT, WAITING
from tq.model.ids import to_text
from tq.model.retry import FIXED, RetryPolicy
from tq.model.task import BLOCKED, CANCELLED, COMPLETED, DEAD_LETTER, IN_PROGRESS, PENDING, Cause, FlowSpec

ORDERED = FlowSpec(1, "account", "accounts", is_ordered=True)


@pytest.fixture
def broker(monkeypatch):
    """Task 1 is running, and is retried at once."""
    broker = Workflows()
    broker.submit(spec(1, retry=RetryPolicy(FIXED, 0)))
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


def save_outcome(broker, state, value=b"", error=""):
    return broker.reply(RecordStep(broker.ref(1, "charge"), value, "shop:charge", state, error))


def fail_and_retry(broker, cause=Cause.ERROR):
    broker.settle(1, cause=cause, error="ValueError: broken", delay_ms=0)
    broker.wait(1)


def pass_on_failure(broker, number):
    assert broker.wait_for(number, CALL, "child").state in (FAILED, TIMED_OUT)
    broker.fail(number)


def test_a_saved_failure_gives_way_to_a_result_but_not_the_reverse(broker):
    step = save_outcome(broker, FAILED, b"exception", "Declined")
    assert (step.state, step.value, step.error) == (FAILED, b"exception", "Declined")
    step = save_outcome(broker, WAITING)
    assert (step.state, step.error) == (WAITING, "Declined")
    assert save_outcome(broker, DONE, b"paid").error == ""

    step = save_outcome(broker, FAILED, b"exception", "Declined")

    assert (step.state, step.value) == (DONE, b"paid")
    assert (broker.owner(1).steps, broker.owner(1).value_bytes) == (1, len(b"paid"))


@pytest.mark.parametrize("cause", [Cause.ERROR, Cause.TIMEOUT])
def test_a_new_step_resets_the_count_of_failures(broker, cause):
    for occurrence in range(1, 9):
        broker.save(1, "part", occurrence=occurrence)
        fail_and_retry(broker, cause)
    assert broker.state(1) == IN_PROGRESS


def test_saving_the_same_failure_again_is_not_progress(broker):
    for _ in range(4):
        save_outcome(broker, FAILED, b"exception", "Declined")
        broker.save(1, "report")
        save_outcome(broker, WAITING)
        fail_and_retry(broker)
    assert broker.state(1) == DEAD_LETTER


def test_a_rejected_signal_stays_failed_and_the_next_wait_gets_the_next_one(broker):
    broker.signal(1, "go", b"\xc1")
    broker.signal(1, "go", b"\x01")
    assert broker.wait_for(1, SIGNAL, "go").unread_signals == 1

    broker.reply(WaitForStep(broker.ref(1, "go"), SIGNAL, -1, "it is not msgpack"))

    step = broker.wait_for(1, SIGNAL, "go")
    assert (step.state, step.error) == (FAILED, "it is not msgpack")
    assert broker.wait_for(1, SIGNAL, "go", occurrence=2).value == b"\x01"


def test_a_task_that_hands_its_signals_on_refuses_new_ones(broker):
    broker.signal(1, "go", signal_id=7)
    assert broker.reply(RecordStep(broker.ref(1, "close"), b"", closes_signals=True)).unread_signals == 1
    assert isinstance(broker.signal(1, "go"), InvalidStatus)
    assert isinstance(broker.signal(1, "go", signal_id=7), TaskRef)
    broker.finish(1)
    assert broker.record(1).reason == "completed with 1 unread signal"


@pytest.mark.parametrize("child", [call(2), chain(9, call(2))])
def test_a_call_that_times_out_cancels_its_child_without_a_free_slot(child):
    broker = Workflows(capacity=1)
    broker.submit(spec(1))
    broker.call_and_wait(1, child, timeout_ms=100)
    assert ", until " in broker.wait_reason(1)

    broker.wait(100)

    assert (broker.state(1), broker.state(2)) == (PENDING, CANCELLED)
    broker.free_revoked_slots()
    assert broker.wait_for(1, CALL, "child").state == TIMED_OUT
    broker.save(1, "fallback")
    assert isinstance(broker.retry(2).replies[0], InvalidStatus)


@pytest.mark.parametrize("child", [call(2), chain(9, call(2))])
def test_a_call_with_no_time_left_never_starts_its_child(broker, child):
    broker.call_and_wait(1, child, timeout_ms=0)
    assert (broker.record(2).state, broker.record(2).attempts) == (CANCELLED, 0)
    assert broker.wait_for(1, CALL, "child").state == TIMED_OUT


def test_a_sleep_that_ends_leaves_a_call_without_a_timeout_running(broker):
    broker.wait_for(1, SLEEP, "pause", 100)
    broker.call_and_wait(1, call(2))
    broker.wait(100)
    assert broker.running() == [1, 2]


@pytest.mark.parametrize("end", [lambda broker: broker.wait(100), lambda broker: broker.fail(2)])
def test_a_manual_retry_gives_a_call_its_whole_timeout_again(broker, end):
    broker.call_and_wait(1, call(2), timeout_ms=100)
    end(broker)
    broker.free_revoked_slots()
    pass_on_failure(broker, 1)
    broker.wait(1_000)

    broker.retry(1)

    step = broker.wait_for(1, CALL, "child")
    assert (step.state, step.due_ms - step.created_ms, broker.running()) == (WAITING, 100, [1, 2])


@pytest.mark.parametrize("child", [call(2), chain(9, call(2))])
@pytest.mark.parametrize("outcome", [FAILED, TIMED_OUT])
def test_a_caller_continues_only_after_the_compensations_of_its_child(broker, child, outcome):
    broker.call_and_wait(1, child, timeout_ms=100)
    broker.compensate(2, "release", call(3))
    if outcome == FAILED:
        broker.fail(2)
    broker.wait(100)
    broker.free_revoked_slots()
    assert broker.wait_for(1, CALL, "child").state == WAITING
    broker.suspend(1)
    assert broker.running() == [3]
    assert broker.wait_reason(1).endswith("to stop and to be compensated")

    broker.finish(3)

    assert broker.wait_for(1, CALL, "child").state == outcome


def test_a_step_that_a_deploy_adds_before_a_failed_call_does_not_make_it_final(broker):
    broker.call_and_wait(1, call(2))
    broker.fail(2)
    pass_on_failure(broker, 1)
    broker.retry(1)
    broker.save(1, "added")
    assert (broker.wait_for(1, CALL, "child").state, broker.running()) == (WAITING, [1, 2])


def test_a_child_that_completed_after_its_failure_was_seen_is_not_reopened(broker):
    broker.call_and_wait(1, call(2))
    broker.fail(2)
    broker.wait_for(1, CALL, "child")
    broker.retry(2)
    broker.finish(2, "two")
    broker.wait_for(1, CALL, "child")
    broker.fail(1)
    broker.retry(1)
    assert broker.machine.state.workflows.stored.step(broker.task(1).seq, 0).state == DONE


def test_an_uncaught_failure_is_not_made_final_by_another_branch(broker):
    broker.call_and_wait(1, call(2))
    uncaught = WaitForStep(broker.ref(2, "child"), CALL, is_uncaught=True)
    broker.send(call(3), uncaught.step)
    assert broker.reply(uncaught).state == WAITING
    broker.fail(3)
    broker.wait_for(2, CALL, "child")
    broker.save(2, "sibling")

    broker.reply(uncaught)
    broker.fail(2)

    assert broker.record(2).cause_id == task_id(3)
    broker.retry(3)
    assert {2, 3} <= set(broker.running())


def test_a_forwarded_signal_follows_its_receiver_to_the_successor_once_that_has_the_older_ones(broker):
    def forward(signal_id):
        return broker.reply(AddSignal(task_id(1), "go", task_id(signal_id), b"", is_forwarded=True))

    broker.submit(spec(2))
    assert forward(7).task_id == task_id(1)
    broker.reply(RecordStep(broker.ref(1, "close"), b"", closes_signals=True))
    assert isinstance(forward(8), BrokerUnavailable)
    broker.reply(RecordStep(broker.ref(1, "close"), b"", successor_id=task_id(2)))
    broker.finish(1)

    assert (forward(7).task_id, forward(8)) == (task_id(1), TaskRef(task_id(2), IN_PROGRESS))
    assert to_text(task_id(2)) in broker.signal(1, "go").text


def send_tolerant(broker, root):
    (part,) = parts(root)
    nodes = tuple(node._replace(tolerates_failures=node.role == GROUP) for node in part.nodes)
    broker.reply(part._replace(nodes=nodes))


def test_a_tolerant_group_passes_on_failures_as_values(broker):
    send_tolerant(broker, chain(9, group(8, call(2), call(3), call(4), chain(7, call(5))), call(6)))
    broker.finish(2, "two")
    broker.fail(3)
    broker.cancel(4, force=True)
    broker.fail(5)
    assert broker.state(6) == BLOCKED, "a member has not stopped"
    broker.free_revoked_slots()

    (results,) = broker.arguments(6)

    assert results[0] == "two"
    assert {tag for tag, _ in results[1:]} == {msgpack.ExtType(96, b"tq.errors:TaskFailed")}
    assert [tuple(fields.values()) for _, fields in results[1:]] == [
        (to_text(task_id(3)), "dead_letter", "fatal: ValueError: broken"),
        (to_text(task_id(4)), "cancelled", "cancelled while it ran"),
        (to_text(task_id(5)), "dead_letter", "fatal: ValueError: broken"),
    ]
    assert isinstance(broker.retry(3).replies[0], InvalidStatus)


def test_a_tolerant_group_waits_for_a_member_that_is_retried_while_it_collects(broker, monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 1)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 1)
    send_tolerant(broker, group(9, call(2), call(3), call(4)))
    broker.drain_agenda()
    broker.finish(2, "two")
    broker.finish(3, "three")
    broker.fail(4)
    broker.retry(4)
    broker.drain_agenda()
    broker.finish(4, "four")
    broker.drain_agenda()
    assert broker.result(9) == ["two", "three", "four"]


@pytest.mark.parametrize("retried", [1, 2, 3, 8, 9])
def test_one_failure_has_one_root_cause_and_any_retry_resumes_the_whole_run(broker, retried):
    broker.call_and_wait(1, chain(9, group(8, call(2), call(4)), call(5)))
    broker.call_and_wait(2, call(3))
    broker.finish(4)
    broker.fail(3)
    pass_on_failure(broker, 2)
    pass_on_failure(broker, 1)
    assert [broker.record(number).cause_id for number in (1, 9, 8, 2, 3)] == [task_id(3)] * 4 + [b""]
    assert broker.record(9).reason.startswith("ValueError: broken; ")

    broker.retry(retried)

    for caller in (1, 2):
        assert broker.wait_for(caller, CALL, "child").state == WAITING
        broker.suspend(caller)
    for number in (3, 2, 5, 1):
        broker.finish(number)
    assert (broker.state(1), broker.record(1).cause_id) == (COMPLETED, b"")


def test_a_workflow_that_a_cancel_failed_is_its_own_root_cause(broker):
    broker.call_and_wait(1, chain(9, call(2)))
    broker.cancel(2, force=True)
    broker.free_revoked_slots()
    pass_on_failure(broker, 1)
    assert (broker.record(9).cause_id, broker.record(1).cause_id) == (b"", task_id(9))


def test_a_caller_that_handled_a_failure_is_the_root_cause_of_its_own(broker):
    broker.call_and_wait(1, call(2))
    broker.fail(2)
    broker.wait_for(1, CALL, "child")
    broker.save(1, "fallback")
    broker.fail(1)
    assert broker.record(1).cause_id == b""


def test_version_2_records_no_root_cause_and_resumes_no_caller():
    broker = Workflows(version=2)
    broker.submit(spec(1))
    broker.call_and_wait(1, chain(9, call(2)))
    broker.fail(2)
    pass_on_failure(broker, 1)
    assert broker.record(1).cause_id == broker.record(9).cause_id == b""

    broker.retry(2)

    assert (broker.running(), broker.state(1)) == ([2], DEAD_LETTER)


def test_a_retry_that_the_caller_cannot_follow_changes_nothing(broker):
    broker.submit(spec(2, unique_key="order"))
    broker.call_and_wait(2, call(3))
    broker.fail(3)
    pass_on_failure(broker, 2)
    broker.submit(spec(4, unique_key="order"))
    assert "unique key" in broker.retry(3).replies[0].text
    assert broker.state(3) == DEAD_LETTER


def test_descendants_run_one_at_a_time_under_an_ordered_key_that_their_ancestor_holds(broker):
    broker.finish(1)
    broker.submit(spec(2, flow=ORDERED), spec(3, flow=ORDERED))
    elsewhere = ORDERED._replace(concurrency_key="another account")
    broker.call_and_wait(2, group(9, call(4, flow=ORDERED), call(5, flow=ORDERED), call(6, flow=elsewhere)))
    assert broker.running() == [4, 6]
    broker.finish(6)
    broker.call_and_wait(4, call(7))
    broker.call_and_wait(7, call(8, flow=ORDERED))

    for number in (8, 7, 4, 5, 2, 3):
        broker.node = broker.node.restart()
        assert broker.running() == [number]
        broker.finish(number)


@pytest.mark.parametrize("end", [lambda broker: broker.fail(2), lambda broker: broker.cancel(2, force=True)])
def test_a_task_keeps_its_ordered_key_until_its_compensations_have_ended(broker, end):
    broker.finish(1)
    broker.submit(spec(2, flow=ORDERED))
    broker.compensate(2, "release", call(4, flow=ORDERED))
    end(broker)
    broker.free_revoked_slots()
    broker.node = broker.node.restart()

    broker.submit(spec(3, flow=ORDERED))

    assert broker.running() == [4]
    assert broker.wait_reason(3).endswith(f"{to_text(task_id(2))} has stopped and is compensated")
    broker.finish(4)
    assert broker.running() == [3]


def test_the_compensation_of_a_child_runs_under_the_ordered_key_of_its_caller(broker):
    broker.finish(1)
    broker.submit(spec(2, flow=ORDERED), spec(5, flow=ORDERED))
    broker.signal(5, "early")
    broker.cancel(5)
    broker.call_and_wait(2, call(3))
    broker.compensate(3, "release", call(4, flow=ORDERED))
    broker.fail(3)
    assert broker.running() == [4]


def test_a_retried_child_waits_until_its_caller_holds_the_ordered_key_again(broker):
    broker.finish(1)
    broker.submit(spec(2, flow=ORDERED), spec(3, flow=ORDERED))
    broker.call_and_wait(2, call(4, flow=ORDERED))
    broker.fail(4)
    pass_on_failure(broker, 2)
    assert "restart that one instead" in broker.restart(4).text

    assert broker.retry(4).replies == [TaskRef(task_id(2), PENDING)]

    assert broker.running() == [3]
    broker.finish(3)
    broker.wait_for(2, CALL, "child")
    broker.suspend(2)
    assert (broker.running(), broker.state(2)) == ([4], BLOCKED)


def test_the_search_for_a_held_key_is_bounded(broker, monkeypatch):
    monkeypatch.setattr(ordered_keys, "ANCESTORS_MAX", 1)
    broker.submit(spec(2, flow=ORDERED))
    broker.call_and_wait(2, call(3))
    broker.call_and_wait(3, call(4, flow=ORDERED))
    assert "the key is ordered" in broker.wait_reason(4)
