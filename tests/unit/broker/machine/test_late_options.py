"""A task that waits when its type is first declared gets the declared options."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain
from tq.broker.machine.commands import ApplyOptions, CompleteSchedule, PutSchedule
from tq.broker.machine.handlers import submit
from tq.messages import ScheduleSpec
from tq.messages.workflows import SLEEP
from tq.model.task import EXPIRED, IN_PROGRESS, OMITS_ALL, PENDING, Cause, FlowSpec

ONE = FlowSpec(1)
DEBOUNCED = FlowSpec(debounce_ms=100, debounce_key="doc")


@pytest.fixture
def it(monkeypatch):
    """No worker is connected. What a test patches still holds for the replay."""
    broker = Workflows(0)
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


def early(number, **fields):
    return spec(number, omitted=OMITS_ALL, **fields)


def complete(it, *numbers, **fields):
    it.apply(ApplyOptions(tuple(spec(number, **fields) for number in numbers)))


def queue_of(it, number):
    return it.task(number).policy.queue_type.queue


@pytest.mark.parametrize(
    "sent", [{}, {"flow": FlowSpec(fair_key="a")}, {"delay_ms": 50}, {"dependencies": [9]}]
)
def test_waiting_tasks_move_to_the_queue_and_the_limit_in_their_order(it, sent):
    it.submit(spec(9), early(1, **sent), early(2, **sent))
    complete(it, 2, 1, queue="gpu", priority=220, flow=ONE)
    it.open(capacity=9, queues=("gpu", "default"))
    it.settle(9)
    it.wait(50)

    assert [(queue_of(it, each), it.state(each)) for each in (1, 2)] == [
        ("gpu", IN_PROGRESS),
        ("gpu", PENDING),
    ]
    assert it.task(2).policy.priority == 220


def test_a_task_can_move_in_the_entry_of_its_submit(it):
    it.apply(submit.SubmitTasks((early(1),)), ApplyOptions((spec(1, queue="gpu"),)))

    assert queue_of(it, 1) == "gpu"


def test_a_task_that_has_started_or_left_nothing_out_stays_as_it_is(it):
    it.submit(early(1), early(2), early(3), spec(4))
    it.open(capacity=3)
    it.settle(1, cause=Cause.ERROR, delay_ms=9_000)
    it.wait_for(2, SLEEP, "nap", 9_000)
    it.suspend(2)

    complete(it, 1, 2, 3, 4, 5, queue="gpu")

    assert {queue_of(it, number) for number in (1, 2, 3, 4)} == {"default"}


def test_an_operators_priority_stays_and_so_does_a_queue_beyond_the_limit(it, monkeypatch):
    monkeypatch.setattr(submit, "QUEUE_TYPES_MAX", 1)
    it.submit(early(1))
    it.change(1, priority=7)

    complete(it, 1, queue="gpu", priority=220, timeout_ms=9_000)

    assert (queue_of(it, 1), it.task(1).policy.priority, it.task(1).policy.timeout_ms) == (
        "default",
        7,
        9_000,
    )


def test_the_oldest_takes_a_unique_key_and_times_count_from_the_submit(it):
    it.submit(early(1), early(2), early(3))
    expires_at_ms = it.now_ms + 500
    complete(it, 1, 2, unique_key="k", unique_ttl_ms=9_000, result_ttl_ms=1_000)
    complete(it, 3, expires_at_ms=expires_at_ms)

    assert [(it.task(n).extras.unique_key, it.task(n).extras.result_ttl_ms) for n in (1, 2)] == [
        ("k", 9_000),
        ("", 1_000),
    ]
    assert it.submit(spec(4, unique_key="k")).existing[0].task_id == task_id(1)
    it.wait(500)
    assert it.state(3) == EXPIRED


def test_tasks_whose_type_declares_a_debounce_run_in_order(it):
    it.submit(early(1), early(2))
    complete(it, 1, 2, flow=DEBOUNCED)
    it.open(capacity=9)

    assert (it.state(1), it.state(2)) == (IN_PROGRESS, PENDING)


@pytest.mark.parametrize(("has_newer", "collector"), [(False, 1), (True, 2)])
def test_a_debounced_task_goes_on_collecting_unless_its_new_queue_has_one(it, has_newer, collector):
    it.submit(early(1, flow=DEBOUNCED))
    if has_newer:
        it.submit(spec(2, queue="gpu", flow=DEBOUNCED))
    complete(it, 1, queue="gpu", flow=DEBOUNCED)

    assert it.submit(spec(3, queue="gpu", flow=DEBOUNCED)).existing[0].task_id == task_id(collector)


def test_a_child_does_not_wait_for_the_ordered_key_of_its_caller(it):
    ordered = FlowSpec(1, "k", is_ordered=True)
    it.submit(spec(1, flow=ordered))
    it.open()
    it.send(chain(10, call(2, omitted=OMITS_ALL, delay_ms=50)), it.ref(1, "child"))
    complete(it, 2, flow=ordered)
    it.suspend(1)
    it.wait(50)

    assert it.state(2) == IN_PROGRESS


def test_a_schedule_is_completed_unless_it_has_changed(it):
    old = ScheduleSpec("s", early(1), every_ms=9_000)
    new = old._replace(task=spec(1, queue="gpu"))
    it.apply(CompleteSchedule(old, new), PutSchedule(old, False), CompleteSchedule(old, new))
    it.apply(CompleteSchedule(old, old))

    assert it.machine.schedules.find("s").spec == new
