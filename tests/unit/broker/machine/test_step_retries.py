"""Retries from a step. `test_rewind_model` covers signals, and interruptions of the pass."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain
from tq.broker.engine.workflows import rewind_planner
from tq.broker.machine.commands import (
    AppendValues,
    RaiseVersion,
    RecordStep,
    RetryTask,
    SetPause,
    WaitForStep,
)
from tq.broker.machine.workflows import members, passes
from tq.errors import BadRequest, BrokerUnavailable, InvalidStatus
from tq.messages import Retry, TaskRef
from tq.messages.workflows import CALL, DONE, FAILED, SIGNAL, TIMED_OUT
from tq.model.task import BLOCKED, IN_PROGRESS, NO_COUNTERS, PENDING, Cause, FlowSpec


class Broker(Workflows):
    """Task 1 is running."""

    def __init__(self, version=5, **fields):
        super().__init__(version=version)
        self.submit(spec(1, max_retries=5, **fields))

    def save_all(self, *names):
        for depth, name in enumerate(names, 1):
            ref = self.ref(1, name, names[:depth].count(name))._replace(depth=depth)
            self.reply(RecordStep(ref, b"value"))

    def names(self):
        return [step.name for step in self.listed(1) if step.is_awaited]

    def park(self):
        self.settle(1, cause=Cause.ERROR, park_reason="it does not fit")

    def refusal(self, name, error=InvalidStatus):
        before = self.owner(1)
        reply = self.retry_from(1, name)
        assert isinstance(reply, error)
        assert self.owner(1) == before
        return reply.text


@pytest.fixture
def broker():
    return Broker()


STEPS = ("a", "pay/auth", "pay/take", "pay", "b", "pay#2/auth", "pay", "c", "open/inner")


@pytest.mark.parametrize(
    ("name", "kept"),
    [("a", 0), ("pay", 1), ("pay/take", 2), ("b", 4), ("pay#2", 5), ("pay #2", 5), ("c#1", 7), ("open", 8)],
)
def test_a_step_goes_with_those_inside_it_and_all_later_ones(broker, name, kept):
    broker.save_all(*STEPS)
    broker.fail(1)

    assert broker.retry_from(1, name) == TaskRef(task_id(1), BLOCKED)

    owner = broker.owner(1)
    assert (broker.state(1), broker.names()) == (IN_PROGRESS, list(STEPS[:kept]))
    assert (owner.highest_depth, owner.last_reached, broker.task(1).extras.restarts) == (
        kept,
        max(kept - 1, 0),
        0,
    )


def test_an_outer_step_that_failed_before_goes_with_its_inner_step(broker):
    broker.reply(RecordStep(broker.ref(1, "pay"), b"error", state=FAILED))
    broker.save_all("pay/auth", "pay/take", "pay")
    broker.fail(1)

    broker.retry_from(1, "pay/take")

    assert broker.names() == ["pay/auth"]
    assert broker.save(1, "pay", b"new").value == b"new"
    broker.save(1, "last")
    broker.fail(1)
    broker.retry_from(1, "last")
    assert broker.save(1, "pay", b"newer").value == b"new"


def test_an_early_signal_belongs_where_the_task_received_it(broker):
    broker.signal(1, "go", b"value")
    broker.save(1, "before")
    broker.reply(WaitForStep(broker.ref(1, "go"), SIGNAL, rejection="it has the wrong type"))
    broker.save(1, "after")
    broker.fail(1)

    broker.retry_from(1, "go")

    assert broker.names() == ["before"]
    step = broker.wait_for(1, SIGNAL, "go")
    assert (step.state, step.value) == (DONE, b"value")


def test_a_returned_signal_goes_to_an_earlier_wait_that_accepts_it_now(broker):
    broker.wait_for(1, SIGNAL, "first")
    broker.wait_for(1, SIGNAL, "go")
    broker.signal(1, "go", b"value")
    broker.reply(WaitForStep(broker.ref(1, "first"), SIGNAL, signals=("go",), updates_wait=True))
    broker.fail(1)

    broker.retry_from(1, "go")

    assert (len(broker.listed(1)), broker.wait_for(1, SIGNAL, "first").value) == (1, b"value")


def test_a_wait_whose_place_an_earlier_release_did_not_record_is_refused():
    broker = Broker(version=4)
    broker.signal(1, "go")
    broker.save(1, "charge")
    broker.wait_for(1, SIGNAL, "go")
    broker.fail(1)
    broker.apply(RaiseVersion(5))

    assert "name a step before or after" in broker.refusal("go")


def test_the_children_of_discarded_calls_are_deleted_and_an_earlier_failure_stays_final(broker):
    broker.send(call(2), broker.ref(1, "kept"))
    broker.fail(2)
    broker.wait_for(1, CALL, "kept")
    broker.send(call(3), broker.ref(1, "fallback"))
    broker.compensate(3, "undo", call(4))
    broker.fail(3)
    broker.finish(4)
    broker.wait_for(1, CALL, "fallback")
    broker.fail(1)

    broker.retry_from(1, "fallback")

    assert (broker.node.rows.get(task_id(3)), broker.running()) == (None, [1])
    assert broker.wait_for(1, CALL, "kept").state == FAILED


def test_an_earlier_wait_that_timed_out_is_not_begun_again(broker):
    broker.wait_for(1, SIGNAL, "go", 0)
    broker.save(1, "escalate")
    broker.fail(1)

    broker.retry_from(1, "escalate")

    assert broker.wait_for(1, SIGNAL, "go").state == TIMED_OUT


@pytest.mark.parametrize("fields", [{}, {"flow": FlowSpec(concurrency=5)}], ids=["plain", "keyed"])
@pytest.mark.parametrize("is_pending", [False, True])
def test_a_parked_task_runs_again_and_keeps_the_compensation_of_an_earlier_call(fields, is_pending):
    broker = Broker(**fields)
    broker.call_with_undo(1, "book", call(2), call(3))
    broker.save(1, "wrong")
    broker.finish(2)
    broker.settle(1, cause=Cause.ERROR, delay_ms=0)
    broker.wait(1)
    broker.park()
    broker.apply(SetPause("default", True, ""))
    broker.wait(1_000 * is_pending)
    assert (broker.state(1) == PENDING) == is_pending

    broker.retry_from(1, "wrong", max_retries=9 if is_pending else -1)
    broker.apply(SetPause("default", False, ""))

    task = broker.task(1)
    assert (task.counters, task.extras.parking, task.policy.max_retries) == (
        NO_COUNTERS,
        None,
        5 + 4 * is_pending,
    )
    assert broker.names() == ["book", "book/compensation"]
    broker.fail(1)
    assert broker.running() == [3]


def test_it_refuses_to_drop_a_compensation_or_to_go_on_after_one_has_run(broker):
    broker.save(1, "charge")
    broker.compensate(1, "refund", call(4))
    broker.call_with_undo(1, "book", call(2), call(3))
    broker.park()
    assert "drop its compensation 'refund'" in broker.refusal("charge")
    assert "of its unfinished call 'book'" in broker.refusal("book")

    broker.cancel(1)
    assert "'refund' is about to run" in broker.refusal("book")
    broker.fail(2)
    assert "'refund' has run" in broker.refusal("book")


def test_other_refusals_say_what_to_do(broker, monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 1)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 1)
    broker.save_all(*"abcdef")
    assert "only dead-lettered" in broker.refusal("a")
    broker.park()
    assert broker.refusal("z", BadRequest).endswith("its last steps are 'b', 'c', 'd', 'e', 'f'")
    assert isinstance(broker.reply(RetryTask(task_id(1), -1, True, "a")), BadRequest)
    broker.wait(1_000)
    assert "a worker is trying it now" in broker.refusal("a")
    broker.fail(1)
    broker.retry_from(1, "a")
    assert broker.wait_reason(1).startswith("retrying from a step")
    broker.cancel(1)
    assert "retry it without from_step" in broker.retry_from(1, "a").text


def test_a_task_that_has_handed_its_signals_on_is_refused(broker):
    broker.reply(RecordStep(broker.ref(1, "forward"), b"", closes_signals=True))
    broker.fail(1)

    assert "handed its signals on" in broker.refusal("forward")


def test_the_stream_loses_its_checkpoint_and_keeps_the_values_of_earlier_rounds(broker):
    broker.reply(AppendValues(task_id(1), broker.token(1), 0, (b"item",), checkpoint=b"mark"))
    broker.continue_as_new(1)
    broker.save(1, "a")
    broker.park()

    broker.retry_from(1, "a")

    stream = broker.machine.state.workflows.stored.stream(broker.task(1).seq)
    assert (stream.checkpoint, stream.inherited) == (b"", 1)


def test_a_task_without_steps_is_refused(broker):
    broker.fail(1)

    assert "it has none" in broker.retry_from(1, "a").text


def test_nothing_is_discarded_if_the_task_cannot_be_revived():
    broker = Broker(unique_key="key")
    broker.save(1, "a")
    broker.fail(1)
    broker.submit(spec(2, unique_key="key"))

    assert "unique key" in broker.refusal("a")


def test_a_member_resumes_its_chain():
    broker = Workflows()
    broker.send(chain(9, call(1), call(2)))
    broker.save(1, "a")
    broker.fail(1)

    broker.retry_from(1, "a")

    assert (broker.running(), broker.listed(1)) == ([1], [])
    broker.finish(1)
    assert broker.running() == [2]


def test_a_child_under_an_ordered_key_runs_again_through_its_caller():
    broker = Broker(flow=FlowSpec(concurrency=1, concurrency_key="key", is_ordered=True))
    broker.send(call(2), broker.ref(1, "child"))
    broker.save(2, "a")
    broker.fail(2)
    broker.wait_for(1, CALL, "child")
    broker.fail(1)

    assert broker.retry_from(2, "a").task_id == task_id(1)

    broker.wait_for(1, CALL, "child")
    assert (broker.running(), broker.listed(2)) == ([1, 2], [])


class Planning:
    """The leader's planner for task 1, on a loop that runs when it is told to."""

    def __init__(self, broker, name):
        self.calls, self.outcomes = [], []
        request = Retry(task_id(1), from_step=name)
        rewind_planner.RewindPlanner(self, broker.machine.state, request, self.outcomes.append).start()

    def call_soon(self, *call):
        self.calls.append(call)

    def finish(self):
        for function, argument in self.calls:
            function(argument)
        (outcome,) = self.outcomes
        return outcome


@pytest.mark.parametrize("is_parked", [False, True])
def test_the_leader_plans_for_a_long_task_in_slices_and_only_a_current_plan_applies(
    broker, monkeypatch, is_parked
):
    monkeypatch.setattr(rewind_planner, "SLICE_STEPS", 2)
    broker.save_all(*"abcde")
    assert Planning(broker, "c").finish() is None
    broker.park() if is_parked else broker.fail(1)
    assert isinstance(Planning(broker, "z").finish(), BadRequest)
    planning, overtaken = Planning(broker, "c"), Planning(broker, "c")
    broker.signal(1, "go")
    command = RetryTask(task_id(1), -1, False, "c", planning.finish())

    broker.reply(command)

    assert (len(planning.calls), broker.names()) == (2 + is_parked, ["a", "b"])
    broker.fail(1)
    assert isinstance(overtaken.finish(), BrokerUnavailable)
    assert isinstance(broker.reply(command), BrokerUnavailable)
