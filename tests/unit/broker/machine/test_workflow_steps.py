"""Durable steps, sleeps, calls and signals."""

import msgpack
import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group, parts
from tq.broker.machine.commands import DeleteTasks, RecordStep, RetryTask, WaitForStep
from tq.broker.machine.workflows import large_replies, members, resume, signals, steps, table, waits
from tq.errors import BadRequest, BrokerUnavailable, InvalidStatus, LeaseLost, PayloadTooLarge, TaskNotFound
from tq.messages import Purged, Step, TaskRef
from tq.messages.workflows import CALL, DONE, FAILED, SIGNAL, SLEEP, TIMED_OUT, WAITING
from tq.model import limits
from tq.model.ids import to_text
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    CRASH_LIMIT,
    IN_PROGRESS,
    NO_COUNTERS,
    PENDING,
    SCHEDULED,
    Cause,
    FlowSpec,
)


@pytest.fixture
def broker(monkeypatch):
    """Task 1 is running."""
    broker = Workflows()
    broker.submit(spec(1))
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


def test_a_saved_step_keeps_its_first_value(broker):
    assert broker.save(1, "charge", b"first").value == b"first"
    broker.settle(1, cause=Cause.RELEASED)
    assert broker.save(1, "charge", b"second").value == b"first"
    assert broker.save(1, "charge", b"third", occurrence=2).value == b"third"


def test_steps_are_numbered_alike_when_their_owner_is_no_longer_cached(broker, monkeypatch):
    broker.save(1, "first")
    monkeypatch.setattr(table, "RECENT_OWNERS_MAX", 0)
    broker.save(1, "second")
    broker.save(1, "third")
    assert broker.owner(1).steps == 3


def test_a_stale_token_changes_nothing(broker):
    stale = broker.ref(1, "charge")
    broker.settle(1, cause=Cause.RELEASED)
    commands = RecordStep(stale, b""), WaitForStep(stale, SLEEP, 5), *parts(call(2), stale)
    assert [type(reply) for reply in broker.apply(*commands).replies] == [LeaseLost] * 3
    assert broker.task(1).extras is None
    assert broker.running() == [1]


def test_progress_resets_the_crash_count(broker):
    for number in range(CRASH_LIMIT + 1):
        broker.save(1, "part", occurrence=number + 1)
        broker.settle(1, cause=Cause.CRASH)
    assert broker.state(1) == IN_PROGRESS


def test_version_8_refuses_steps_and_signals_beyond_their_limits(monkeypatch):
    broker = Workflows(version=8)
    broker.submit(spec(1))
    monkeypatch.setattr(steps, "STEPS_MAX", 2)
    monkeypatch.setattr(signals, "SIGNALS_MAX", 1)
    monkeypatch.setattr(steps, "STEPS_BYTES_MAX", 10)
    broker.save(1, "a", b"x" * 6)
    assert isinstance(broker.save(1, "b", b"x" * 5), PayloadTooLarge)
    assert isinstance(broker.signal(1, "go", b"x" * 5), PayloadTooLarge)
    broker.signal(1, "go")
    assert "1 signals" in broker.signal(1, "go").text
    broker.save(1, "b")
    for reply in (
        broker.save(1, "c"),
        broker.wait_for(1, SLEEP, "d"),
        broker.send(call(2), broker.ref(1, "e")),
    ):
        assert "can have 2 steps" in reply.text


def test_steps_signals_and_children_are_deleted_with_their_task(broker, monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 2)
    broker.save(1, "a", b"value")
    broker.signal(1, "go", b"value")
    broker.send(group(9, call(2)), broker.ref(1, "children"))
    broker.save(2, "b")
    broker.finish(2)
    assert broker.forget(9).replies == [Purged(0, False)]
    broker.finish(1)
    broker.forget(1)
    assert broker.is_empty()


# ---------------------------------------------------------------- sleeping


def test_sleeping_uses_no_slot_retry_or_attempt(broker):
    assert broker.wait_for(1, SLEEP, "nap", 1_000).state == WAITING
    broker.suspend(1)
    assert (broker.state(1), broker.task(1).counters) == (SCHEDULED, NO_COUNTERS)
    assert broker.wait_reason(1) == "sleeping in 'nap' until 2023-11-14 22:13:21 UTC"
    broker.wait(1_000)
    assert (broker.running(), broker.task(1).attempts) == ([1], 1)
    assert broker.wait_for(1, SLEEP, "nap", 1_000).state == DONE


def test_a_sleep_that_ends_before_the_suspension_resumes_at_once(broker):
    assert broker.wait_for(1, SLEEP, "none").state == DONE
    broker.wait_for(1, SLEEP, "nap", 10)
    broker.now_ms += 10
    broker.suspend(1)
    assert broker.running() == [1]


def test_a_suspended_task_does_not_expire(broker):
    broker.submit(spec(2, expires_at_ms=broker.now_ms + 10))
    broker.wait_for(2, SLEEP, "nap", 1_000)
    broker.suspend(2)
    broker.wait(1_000)
    assert broker.state(2) == IN_PROGRESS


def test_a_suspended_task_frees_its_concurrency_key_unless_it_is_ordered(broker):
    for first, flow in (2, FlowSpec(1, "a")), (4, FlowSpec(1, "b", is_ordered=True)):
        broker.submit(spec(first, flow=flow), spec(first + 1, flow=flow))
        broker.wait_for(first, SLEEP, "nap", 1_000)
        broker.suspend(first)
    assert (broker.state(3), broker.state(5)) == (IN_PROGRESS, PENDING)


def test_run_now_ends_sleeps_but_not_the_wait_for_a_signal(broker):
    broker.wait_for(1, SLEEP, "nap", 5_000)
    broker.wait_for(1, SIGNAL, "go", 9_000)
    broker.suspend(1)
    assert broker.wait_reason(1).endswith(", or for 1 other step")
    broker.change(1, run_now=True)
    assert (broker.wait_for(1, SLEEP, "nap").state, broker.wait_for(1, SIGNAL, "go").state) == (DONE, WAITING)


def test_a_snooze_is_not_a_suspension(broker):
    broker.suspend(1)
    broker.wait_for(1, SIGNAL, "go")
    broker.settle(1, cause=Cause.SNOOZED, delay_ms=1_000)
    broker.signal(1, "go")
    assert broker.wait_reason(1).startswith("scheduled")
    broker.wait(1_000)
    broker.suspend(1)
    assert broker.task(1).counters.snoozes == 3


# ---------------------------------------------------------------- signals


def test_only_the_awaited_signal_wakes_a_task(broker):
    broker.wait_for(1, SIGNAL, "go")
    broker.wait_for(1, SIGNAL, "go")
    broker.suspend(1)
    broker.node = broker.node.restart()
    broker.signal(1, "other")
    assert (broker.state(1), broker.wait_reason(1)) == (BLOCKED, "waiting for the signal 'go'")
    assert broker.signal(1, "go", b"yes") == TaskRef(task_id(1), PENDING)
    assert broker.wait_for(1, SIGNAL, "go").value == b"yes"


def test_a_signal_between_the_wait_and_the_suspension_is_not_missed(broker):
    broker.wait_for(1, SIGNAL, "go")
    broker.signal(1, "go")
    broker.suspend(1)
    assert (broker.running(), broker.task(1).attempts) == ([1], 1)


def test_early_signals_are_kept_in_order_and_a_resend_is_ignored(broker):
    for value, signal_id in (b"a", 71), (b"a", 71), (b"b", 72):
        broker.signal(1, "go", value, signal_id)
    received = [broker.wait_for(1, SIGNAL, "go", occurrence=number).value for number in (1, 2, 3)]
    assert received == [b"a", b"b", None]
    broker.finish(1)
    assert broker.signal(1, "go", b"a", 71) == TaskRef(task_id(1), COMPLETED)


def test_a_late_signal_goes_to_the_next_wait(broker):
    broker.wait_for(1, SIGNAL, "go", 1_000)
    broker.suspend(1)
    broker.now_ms += 1_000
    broker.signal(1, "go", b"late")
    broker.wait(0)
    assert broker.wait_for(1, SIGNAL, "go").state == TIMED_OUT
    assert broker.wait_for(1, SIGNAL, "go", 1_000, occurrence=2).value == b"late"


@pytest.mark.parametrize(
    ("after_timeout", "state"),
    [
        (lambda broker: None, DONE),
        (lambda broker: broker.save(1, "reject"), TIMED_OUT),
        (lambda broker: broker.signal(1, "go"), TIMED_OUT),
    ],
    ids=["nothing", "a step", "a late signal"],
)
def test_a_manual_retry_reopens_a_timed_out_wait_that_nothing_followed(broker, after_timeout, state):
    broker.wait_for(1, SIGNAL, "go", 1_000)
    broker.now_ms += 1_000
    assert broker.wait_for(1, SIGNAL, "go").state == TIMED_OUT
    after_timeout(broker)
    broker.fail(1)
    broker.retry(1)
    broker.now_ms += 999
    broker.signal(1, "go")
    assert broker.wait_for(1, SIGNAL, "go").state == state


def test_a_signal_ends_a_wait_that_has_a_deadline(broker):
    broker.wait_for(1, SIGNAL, "go", 1_000)
    broker.suspend(1)
    broker.signal(1, "go", b"yes")
    broker.wait(2_000)
    assert broker.wait_for(1, SIGNAL, "go").value == b"yes"


def test_only_an_unfinished_task_takes_signals(broker):
    broker.send(chain(9, call(2)))
    broker.finish(1)
    assert [type(broker.signal(number, "go")) for number in (1, 9, 7)] == [
        InvalidStatus,
        InvalidStatus,
        TaskNotFound,
    ]


def test_a_task_remembers_a_bounded_number_of_waits(broker, monkeypatch):
    monkeypatch.setattr(waits, "WAITS_MAX", 2)
    for name in "abc":
        broker.wait_for(1, SIGNAL, name)
    assert len(broker.owner(1).waits) == 2


def test_a_suspended_member_is_not_woken_when_its_group_is_recounted(broker):
    broker.send(group(9, call(2), call(3)))
    broker.wait_for(2, SIGNAL, "go")
    broker.suspend(2)
    broker.fail(3)
    broker.retry(3)
    assert broker.running() == [1, 3]


# ---------------------------------------------------------------- calls


@pytest.mark.parametrize("child", [call(2), chain(9, call(2))])
def test_a_parent_and_its_child_share_one_slot(child):
    broker = Workflows(capacity=1)
    broker.submit(spec(1))
    reply = broker.send(child, broker.ref(1, "label"))
    broker.suspend(1)
    assert broker.wait_reason(1) == f"waiting for the call 'label', task {to_text(reply.task_id)}"
    broker.finish(2, "result")
    step = broker.wait_for(1, CALL, "label")
    assert (step.state, msgpack.unpackb(step.value), step.child_id) == (DONE, "result", reply.task_id)


def test_a_call_is_sent_once(broker):
    broker.send(call(2), broker.ref(1, "label"))
    assert broker.wait_for(1, CALL, "label").state == WAITING
    broker.finish(2)
    broker.settle(1, cause=Cause.RELEASED)
    assert broker.send(call(3), broker.ref(1, "label")) == TaskRef(task_id(2), COMPLETED)
    broker.suspend(1)
    assert broker.running() == [1]


def test_a_large_call_is_adopted_only_when_it_is_whole(broker, monkeypatch):
    monkeypatch.setattr(limits, "WORKFLOW_PART_NODES_MAX", 2)
    first, last = parts(group(9, call(2), call(3)), broker.ref(1, "fan"))
    broker.apply(first)
    assert isinstance(broker.wait_for(1, CALL, "fan"), BadRequest)
    broker.send(group(8, call(4), call(5)), broker.ref(1, "fan"))
    assert broker.reply(last).task_id == task_id(8)
    assert sorted(map(int.from_bytes, broker.machine.state.live_tasks)) == [1, 4, 5, 8]


def test_a_child_cannot_reuse_an_id_or_wait_for_its_caller(broker):
    broker.submit(spec(2, dependencies=(1,)))
    assert "already in use" in broker.send(call(2), broker.ref(1, "a")).text
    assert "cycle" in broker.send(call(3, dependencies=(2,)), broker.ref(1, "a")).text


def test_a_child_that_ends_as_it_is_added_wakes_its_caller(broker):
    broker.send(call(2, expires_at_ms=1), broker.ref(1, "late"))
    broker.suspend(1)
    assert broker.wait_for(1, CALL, "late").state == FAILED


def test_cancelling_a_parent_cancels_its_descendants_and_a_retry_revives_them(broker):
    broker.send(chain(9, call(2), call(3)), broker.ref(1, "outer"))
    broker.suspend(1)
    broker.send(call(4), broker.ref(2, "inner"))
    broker.suspend(2)
    broker.cancel(1)
    assert {broker.state(number) for number in (1, 2, 3, 4, 9)} == {CANCELLED}
    broker.retry(1)
    assert broker.wait_for(1, CALL, "outer").state == WAITING
    assert broker.wait_for(2, CALL, "inner").state == WAITING
    assert broker.running() == [1, 2, 4]


def test_a_parent_that_is_about_to_wait_can_be_cancelled_without_force(broker):
    broker.save(1, "first")
    assert isinstance(broker.cancel(1).replies[0], InvalidStatus)
    broker.send(call(2), broker.ref(1, "label"))
    broker.cancel(1)
    assert (broker.state(1), broker.state(2)) == (CANCELLED, CANCELLED)


def test_a_failed_child_runs_again_only_after_a_manual_retry(broker):
    broker.send(call(2), broker.ref(1, "label"))
    broker.fail(2)
    assert broker.wait_for(1, CALL, "label").error == "fatal: ValueError: broken"
    broker.settle(1, cause=Cause.RELEASED)
    assert broker.wait_for(1, CALL, "label").state == FAILED
    broker.fail(1)
    broker.retry(1)
    assert broker.wait_for(1, CALL, "label").state == WAITING
    broker.fail(2)
    assert broker.wait_for(1, CALL, "label").state == FAILED


def test_a_failure_that_was_compensated_is_final(broker):
    broker.send(chain(9, call(2)), broker.ref(1, "ship"))
    broker.fail(2)
    broker.wait_for(1, CALL, "ship")
    broker.save(1, "refund")
    for number in 2, 9:
        assert "has continued without it" in broker.retry(number).replies[0].text
    broker.fail(1)
    broker.retry(1)
    assert broker.wait_for(1, CALL, "ship").state == FAILED


def test_a_child_can_be_retried_until_its_caller_completes(broker):
    broker.send(call(2), broker.ref(1, "ship"))
    broker.fail(2)
    assert broker.retry(2).replies == [TaskRef(task_id(2), PENDING)]
    broker.fail(2)
    broker.finish(1)
    assert isinstance(broker.retry(2).replies[0], InvalidStatus)
    replies = broker.apply(DeleteTasks((task_id(1),)), RetryTask(task_id(2), -1)).replies
    assert isinstance(replies[1], InvalidStatus)


def test_the_search_for_a_caller_that_moved_on_is_bounded(broker, monkeypatch):
    monkeypatch.setattr(resume, "ANCESTORS_MAX", 1)
    broker.send(chain(9, call(2)), broker.ref(1, "ship"))
    broker.fail(2)
    broker.finish(1)
    assert isinstance(broker.retry(2).replies[0], TaskRef)


@pytest.mark.parametrize(
    ("version", "reason"), [(7, "sleeping in 'pause' until"), (8, "not an int; waiting")]
)
def test_a_sleep_says_which_signal_it_will_try_again(version, reason):
    broker = Workflows(version=version)
    broker.submit(spec(1))
    broker.reply(WaitForStep(broker.ref(1, "pause"), SLEEP, 1_000, "not an int"))
    broker.suspend(1)
    assert broker.wait_reason(1).startswith(reason)


def test_one_entry_replies_with_a_bounded_size_of_large_values(monkeypatch):
    monkeypatch.setattr(large_replies, "USUAL_STEP_BYTES", 10)
    monkeypatch.setattr(large_replies, "REPLIED_BYTES_MAX", 100)
    broker = Workflows()
    broker.submit(spec(1))
    broker.signal(1, "large", bytes(60))
    broker.save(1, "large", bytes(60))
    wait, save = WaitForStep(broker.ref(1, "large"), SIGNAL), RecordStep(broker.ref(1, "large"), b"")

    replies = broker.apply(wait, save, wait, RecordStep(broker.ref(1, "small"), bytes(10))).replies

    assert [type(reply) for reply in replies] == [Step, BrokerUnavailable, BrokerUnavailable, Step]
    assert broker.reply(save).value == broker.reply(wait).value == bytes(60)
