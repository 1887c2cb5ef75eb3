"""What was cancelled stays so, work that stays undone is named, and a handled failure needs no review."""

import msgpack
import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group, parts
from tq.broker.engine.old_data import is_same_code
from tq.broker.machine.commands import DeleteTasks, RecordStep, RetryTask, UpdatePrefetch, WaitForStep
from tq.broker.machine.exhaustion import exhaustion_of
from tq.broker.machine.workflows import members, passes, steps
from tq.broker.machine.workflows.handled_failures import may_be_handled
from tq.broker.machine.workflows.left_work import names_left_work
from tq.errors import BadRequest, InvalidStatus, LeaseLost
from tq.messages import TaskRef
from tq.messages.workflows import CALL, FAILED, SLEEP
from tq.model.ids import to_text
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, SCHEDULED, Cause, FlowSpec
from tq.workflows.tree import plan_compensation

REFUND = 99
DAY_MS = 86_400_000


class Billing(Workflows):
    def call(self, caller, child, *, name="charge", undo=None, **fields):
        (part,) = parts(child, self.ref(caller, name))
        compensation = undo and plan_compensation(undo, bytes, child)
        return self.reply(part._replace(compensation=compensation, **fields))

    def await_result(self, awaited, copy):
        """Let task 1 wait for another, through a chain without members."""
        (part,) = parts(chain(copy, call(0)), self.ref(1, f"wait {copy}"))
        return self.reply(part._replace(nodes=part.nodes[:1], total=1, awaited_id=task_id(awaited)))

    def stop(self, number):
        """Cancel a task, let it wind down, and return what its reason names."""
        self.cancel(number, force=True)
        for _ in range(3):
            self.wait(5_000)
            self.free_revoked_slots()
            self.drain_agenda()
        return self.record(number).reason.partition("; ")[2]

    def back_off(self, number):
        self.settle(number, cause=Cause.ERROR, delay_ms=DAY_MS)

    def retry_by_filter(self, number):
        return self.reply(RetryTask(task_id(number), -1, is_by_filter=True))

    def to_review(self):
        self.drain_agenda()
        records = {int.from_bytes(each): self.node.rows.get(each) for each in map(task_id, range(100))}
        dead = {number: each for number, each in records.items() if each and each.state == DEAD_LETTER}
        return [number for number, each in dead.items() if not each.is_secondary]

    def retain(self, *numbers):
        """Return how many of the tasks retention deletes."""
        return self.reply(DeleteTasks(tuple(map(task_id, numbers)), 0, spares_dependencies=True)).purged

    def save_id(self, number, name, other):
        return self.save(number, name, msgpack.packb(to_text(task_id(other))))


@pytest.fixture
def broker(monkeypatch):
    """Task 1 is running. Patches last until the log has been replayed."""
    broker = Billing()
    broker.submit(spec(1))
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


def charges(**fields):
    return group(9, call(2), call(3), call(4), **fields)


# ---------------------------------------------------------------- retries


@pytest.mark.parametrize("restart", [False, True])
def test_a_member_of_a_cancelled_run_is_refused_and_the_named_run_resumes(broker, restart):
    broker.call(1, charges())
    broker.finish(2)
    broker.fail(3)
    broker.stop(1)

    for number in (3, 4, 9):
        refusal = broker.reply(RetryTask(task_id(number), -1, restart))
        assert f"run `tq-admin retry {to_text(task_id(1))}`" in refusal.text
    assert not broker.machine.state.live_tasks

    broker.retry(1)
    broker.wait_for(1, CALL, "charge")
    assert broker.running() == [1, 3, 4]


def test_a_member_of_a_cancelled_group_is_refused(broker):
    broker.send(charges())
    broker.fail(3)
    broker.stop(9)

    assert to_text(task_id(9)) in broker.retry(3).replies[0].text


def test_a_member_is_refused_while_its_group_has_time_to_finish(broker):
    broker.call(1, charges(), undo=call(REFUND))
    broker.fail(3)
    broker.cancel(1)

    assert isinstance(broker.retry(3).replies[0], InvalidStatus)


def test_a_member_is_refused_once_its_run_is_deleted_above_a_live_task(broker):
    broker.call(1, charges(), undo=call(REFUND))
    broker.fail(3)
    broker.cancel(1)
    broker.forget(1)

    assert "has continued without it" in broker.retry(3).replies[0].text


def test_a_member_of_a_group_that_timed_out_resumes_the_failed_run(broker):
    broker.call(1, charges(), timeout_ms=10)
    broker.fail(3)
    broker.wait(10)
    broker.wait_for(1, CALL, "charge")
    broker.free_revoked_slots()
    broker.wait_for(1, CALL, "charge")
    broker.fail(1)

    broker.retry(3)

    assert broker.running() == [1, 2, 3, 4]


def test_the_compensation_of_a_cancelled_run_is_reviewed_and_retried(broker):
    broker.compensate(1, "refund", call(REFUND))
    broker.stop(1)
    assert not may_be_handled(broker.machine.state.workflows.stored, broker.task(REFUND).extras.member)
    broker.fail(REFUND)
    assert broker.to_review() == [REFUND]

    assert isinstance(broker.retry_by_filter(REFUND), TaskRef)


def test_a_member_that_was_cancelled_singly_runs_only_if_it_or_its_group_is_named(broker):
    broker.send(chain(8, charges(), call(5)))
    broker.finish(2)
    broker.fail(3)
    broker.stop(4)

    broker.retry(3)
    assert broker.running() == [1, 3]
    broker.finish(3)
    broker.retry_by_filter(8)
    assert (broker.running(), broker.state(8)) == ([1], DEAD_LETTER)

    broker.retry(8)
    broker.finish(4)
    assert broker.running() == [1, 5]


def test_a_cancelled_child_stays_so_when_a_filter_retries_its_caller(broker):
    broker.call(1, call(2))
    broker.stop(2)
    broker.wait_for(1, CALL, "charge")
    broker.fail(1)

    broker.retry_by_filter(1)
    assert (broker.wait_for(1, CALL, "charge").state, broker.state(2)) == (FAILED, CANCELLED)

    broker.fail(1)
    broker.retry(1)
    broker.wait_for(1, CALL, "charge")
    assert broker.running() == [1, 2]


def test_a_retry_by_filter_keeps_a_start_time_that_is_ahead(broker):
    broker.submit(spec(2, delay_ms=DAY_MS), spec(3, delay_ms=DAY_MS), spec(4, delay_ms=10))
    due_ms = broker.task(2).due_ms
    for number in (2, 3, 4):
        broker.cancel(number)
    broker.wait(20)

    broker.retry_by_filter(2)
    broker.retry(3)
    broker.retry_by_filter(4)

    assert (broker.state(2), broker.task(2).due_ms, broker.running()) == (SCHEDULED, due_ms, [1, 3, 4])


def test_version_8_keeps_its_rules():
    broker = Billing(version=8)
    broker.submit(spec(1), spec(5))
    broker.save_id(1, "send", 5)
    broker.finish(5)
    broker.call(1, call(2), undo=call(REFUND))
    broker.call(1, call(3), name="other")
    broker.back_off(3)

    assert broker.retain(5) == 1
    assert broker.stop(1).endswith("'charge' may not be compensated (cancelled while still running)")
    assert isinstance(broker.retry(3).replies[0], TaskRef)


# ---------------------------------------------------------------- naming


@pytest.mark.parametrize("undo", [None, call(REFUND)])
def test_a_child_that_awaits_its_retry_is_named_and_one_that_never_ran_is_not(broker, undo):
    broker.call(1, call(2), undo=undo)
    broker.call(1, call(3, queue="idle"), name="mail", undo=undo)
    broker.call(1, group(8, call(4, queue="idle")), name="labels", undo=undo)
    broker.back_off(2)

    assert broker.stop(1) == "finished work of the call 'charge' (it had started) may not be compensated"
    assert not broker.machine.state.live_tasks


def test_a_prefetched_child_whose_worker_was_lost_is_named():
    broker = Billing(capacity=1)
    broker.apply(UpdatePrefetch(b"w1", 1))
    broker.submit(spec(1))
    broker.call(1, call(2))
    broker.close()
    assert broker.task(2).attempts == 0

    broker.cancel(1)

    assert "'charge' (it had started)" in broker.record(1).reason


def test_a_half_done_group_is_named_with_its_count_up_to_the_root(broker):
    broker.send(group(7, call(5)))
    broker.call(5, call(6), name="order")
    broker.call(6, group(9, call(2), chain(8, call(3), call(4))), undo=call(REFUND))
    broker.finish(2)
    broker.back_off(3)

    named = broker.stop(7)

    assert names_left_work(named)
    work = "the call 'charge' (1 of 3 tasks completed, and 1 more had started)"
    assert broker.record(6).reason.endswith(f"; finished work of {work} may not be compensated")
    assert named == (
        f"finished work of the member {to_text(task_id(5))} (in it, the call 'order' (in it, {work}))"
        " may not be compensated"
    )


@pytest.mark.parametrize("end", ["fail", "finish"])
def test_a_failed_group_with_a_compensation_is_named_but_a_declined_charge_is_not(broker, end):
    broker.call(1, group(9, call(2), call(3)), undo=call(REFUND))
    broker.call(1, call(4), name="single", undo=call(REFUND))
    broker.finish(2)
    broker.fail(3)
    broker.fail(4)
    for name in ("charge", "single"):
        broker.wait_for(1, CALL, name)

    getattr(broker, end)(1)

    assert "the call 'charge' (1 of 2 tasks completed, and 1 more had started) may" in broker.record(1).reason


def test_a_child_that_has_compensated_itself_is_not_named(broker):
    broker.call(1, call(2))
    broker.compensate(2, "refund", call(REFUND))
    broker.stop(1)
    broker.finish(REFUND)

    assert not names_left_work(broker.record(1).reason)


def test_a_retried_run_names_only_what_is_left_the_second_time(broker):
    broker.call(1, call(2))
    broker.back_off(2)
    broker.stop(1)
    broker.retry(1)
    broker.wait_for(1, CALL, "charge")
    broker.finish(2)
    broker.wait_for(1, CALL, "charge")

    broker.finish(1)

    assert broker.record(1).reason == ""


def test_a_child_that_is_retried_while_its_failed_caller_winds_down_is_not_named(broker):
    broker.call(1, call(2))
    broker.call(1, call(3), name="mail")
    broker.back_off(3)
    broker.fail(1)
    broker.retry(3)

    broker.free_revoked_slots()

    assert "'charge'" in broker.record(1).reason and "'mail'" not in broker.record(1).reason


# ---------------------------------------------------------------- handled failures


@pytest.mark.parametrize("goes_on", [lambda broker: broker.save(1, "mail"), lambda broker: broker.finish(1)])
def test_a_failure_needs_no_review_once_its_caller_has_gone_on(broker, monkeypatch, goes_on):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 1)
    broker.call(1, group(9, call(2), chain(8, call(3))))
    assert may_be_handled(broker.machine.state.workflows.stored, broker.task(3).extras.member)
    broker.fail(2)
    broker.fail(3)
    broker.wait_for(1, CALL, "charge")
    assert broker.to_review() == [2, 3]

    goes_on(broker)

    assert broker.to_review() == []
    broker.stop(1)
    broker.forget(1)
    assert broker.is_empty()


def test_a_failed_compensation_below_a_handled_failure_is_reviewed(broker):
    broker.call(1, call(2))
    broker.compensate(2, "refund", call(REFUND))
    broker.fail(2)
    broker.fail(REFUND)
    broker.wait_for(1, CALL, "charge")

    broker.save(1, "fallback")

    assert broker.to_review() == [REFUND]


def test_a_failure_that_turns_out_to_be_uncaught_is_reviewed_again(broker):
    broker.call(1, group(9, call(2)))
    broker.fail(2)
    broker.wait_for(1, CALL, "charge")
    broker.save(1, "another branch")

    broker.reply(WaitForStep(broker.ref(1, "charge"), CALL, is_uncaught=True))
    broker.fail(1)

    assert broker.to_review() == [2]
    broker.retry(2)
    assert broker.running() == [1, 2]


@pytest.mark.parametrize(("tolerates", "left"), [(True, []), (False, [3, 5])])
def test_a_group_that_returns_exceptions_handles_its_failures(broker, tolerates, left):
    broker.send(group(9, call(2), call(3), call(4), tolerates_failures=tolerates))
    stored = broker.machine.state.workflows.stored
    assert [may_be_handled(stored, each) for each in (broker.task(3).extras.member, None)] == [
        tolerates,
        False,
    ]
    broker.call(4, call(5))
    broker.finish(2)
    for number in (3, 5):
        broker.fail(number)
    broker.wait_for(4, CALL, "charge")
    broker.fail(4)

    assert broker.to_review() == left


# ---------------------------------------------------------------- what a task needs


ENDINGS = {
    "completes": lambda broker: broker.finish(1),
    "is cancelled": lambda broker: broker.stop(1),
    "continues": lambda broker: broker.continue_as_new(1),
    "is deleted": lambda broker: (
        broker.cancel(1, force=True),
        broker.forget(1),
        broker.free_revoked_slots(),
    ),
    "starts over": lambda broker: (broker.cancel(1, force=True), broker.restart(1)),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_sent_task_is_kept_while_its_sender_may_wait_for_it(broker, ending):
    broker.submit(spec(2))
    broker.send(group(9, call(3)))
    for name, number in (("send", 2), ("member", 3), ("no task", 77)):
        broker.save_id(1, name, number)
    broker.save(1, "no id", msgpack.packb("x" * 36))
    broker.finish(2)
    broker.finish(3)
    assert broker.retain(2, 9) == 0
    broker.node.restart()

    ENDINGS[ending](broker)

    assert broker.retain(2, 9) == 2


def test_a_workflow_is_kept_while_a_task_depends_on_its_member(broker):
    broker.send(chain(8, charges()))
    broker.settle(2, 3, 4, result=b"\x01")
    broker.submit(spec(5, dependencies=(1, 2)))
    assert broker.retain(8) == 0
    broker.cancel(5)
    broker.retry(5)
    assert broker.retain(8) == 0

    broker.finish(1)
    broker.finish(5)

    assert broker.retain(8) == 1


def test_nobody_deletes_a_large_result_that_a_task_has_read(broker, monkeypatch):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 1)
    broker.send(group(9, call(2)))
    broker.finish(2, "large")
    for number in (7, 8):
        broker.await_result(9, number)

    broker.forget(9)
    assert broker.state(9) == COMPLETED

    broker.finish(1)
    broker.forget(1)
    broker.forget(9)
    assert broker.is_empty()


REFUSED = {
    "step": lambda broker: broker.save(1, "next"),
    "sleep": lambda broker: broker.wait_for(1, SLEEP, "next"),
    "call": lambda broker: broker.call(1, call(2), name="next"),
    "compensation": lambda broker: broker.compensate(1, "next", call(2)),
}


@pytest.mark.parametrize("kind", REFUSED)
def test_a_full_history_parks_the_task_until_it_is_retried_and_continues(broker, monkeypatch, kind):
    monkeypatch.setattr(steps, "STEPS_MAX", 1)
    broker.compensate(1, "refund", call(REFUND))

    assert isinstance(REFUSED[kind](broker), LeaseLost)

    broker.free_revoked_slots()
    reason = exhaustion_of(broker.task(1)).reason
    assert "history is full at 'next'" in reason and f"`tq-admin retry {to_text(task_id(1))}`" in reason
    assert broker.running() == []
    broker.retry(1)
    broker.continue_as_new(1)
    assert broker.save(1, "next").name == "next"


def test_a_task_with_a_full_history_keeps_its_ordered_key(broker, monkeypatch):
    monkeypatch.setattr(steps, "STEPS_MAX", 1)
    flow = FlowSpec(concurrency=1, concurrency_key="acme", is_ordered=True)
    broker.submit(spec(2, flow=flow), spec(3, flow=flow))
    broker.save(2, "first")

    broker.save(2, "second")
    broker.free_revoked_slots()

    assert broker.running() == [1]


def test_a_full_compensation_or_cancelled_task_gets_the_error(broker, monkeypatch):
    monkeypatch.setattr(steps, "STEPS_MAX", 1)
    broker.compensate(1, "refund", call(REFUND))
    late = RecordStep(broker.ref(1, "late"), b"")
    broker.cancel(1, force=True)
    assert isinstance(broker.reply(late), BadRequest)
    broker.free_revoked_slots()
    broker.save(REFUND, "first")

    assert isinstance(broker.save(REFUND, "second"), BadRequest)


def test_a_wait_for_a_deleted_task_parks_until_the_task_is_sent_again(broker):
    broker.submit(spec(2))
    broker.save_id(1, "send", 2)
    broker.finish(2)
    broker.forget(2)

    assert isinstance(broker.await_result(2, 8), LeaseLost)

    assert "--from-step" in exhaustion_of(broker.task(1)).reason
    broker.retry_from(1, "send")
    assert (broker.running(), broker.listed(1)) == ([1], [])


def test_a_digest_without_libraries_stands_for_any_libraries():
    source, first, second = "a" * 12, "b" * 12, "c" * 12

    assert is_same_code(source, f"{source}+{first}") and is_same_code(f"{source}+{first}", source)
    assert not is_same_code(f"{source}+{first}", f"{source}+{second}")
    assert not is_same_code(second, f"{source}+{first}") and not is_same_code("1.2", "1.2+fix")
