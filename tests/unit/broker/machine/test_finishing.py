"""Running children get time to finish if their call has a compensation."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group
from tq.broker.machine.workflows import finishing, members
from tq.broker.machine.workflows.finishing import FINISH_MS
from tq.model.task import CANCELLED, IN_PROGRESS


def booking(*children, version=5, capacity=100):
    """Task 1 waits for the children. Task 100 + n compensates the nth."""
    broker = Workflows(capacity, version)
    broker.submit(spec(1))
    for number, child in enumerate(children):
        broker.call_with_undo(1, f"book {number}", child, call(100 + number))
    broker.suspend(1)
    return broker


def test_only_running_children_with_a_compensation_get_time_and_each_is_compensated(monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 2)
    broker = booking(call(2), call(3), call(4, queue="idle"))
    broker.change(1, run_now=True)
    broker.send(call(5), broker.ref(1, "plain"))

    broker.cancel(1, force=True)
    broker.free_revoked_slots()

    assert [broker.state(each) for each in (2, 3, 4, 5)] == [IN_PROGRESS, IN_PROGRESS, CANCELLED, CANCELLED]
    broker.finish(3)
    broker.finish(2)
    assert (broker.running(), broker.machine.state.workflows.alarms) == ([100], {})
    broker.finish(100)
    assert (broker.running(), broker.record(1).reason) == ([101], "cancelled while it ran")


def test_children_that_take_too_long_are_cancelled_and_named_also_on_a_restarted_node():
    broker = booking(*map(call, range(2, 10)))
    broker.cancel(1)
    broker.finish(2)
    broker.node = broker.node.restart()
    assert broker.machine.next_due_ms() == broker.now_ms + FINISH_MS
    broker.wait(FINISH_MS - 1)
    assert broker.state(3) == IN_PROGRESS

    broker.wait(1)
    broker.free_revoked_slots()

    assert broker.running() == [100]
    assert broker.record(1).reason == (
        "cancelled while it waited; finished work of the calls 'book 1', 'book 2', 'book 3', 'book 4',"
        " 'book 5' and 2 more may not be compensated (cancelled while still running)"
    )


@pytest.mark.parametrize(
    ("child", "is_spared"),
    [
        (chain(2, call(3), call(4)), True),
        (group(2, call(3, queue="idle"), chain(4, call(5))), True),
        (group(2, call(3, queue="idle"), call(4, expires_at_ms=1)), False),
        (group(2, *[call(each, queue="idle") for each in range(3, 9)]), True),
    ],
)
def test_a_chain_or_group_gets_time_if_one_of_its_tasks_may_be_running(child, is_spared, monkeypatch):
    monkeypatch.setattr(finishing, "SEARCHED_MAX", 5)
    broker = booking(child)

    broker.cancel(1)

    assert (task_id(2) in broker.machine.state.live_tasks) == is_spared


def test_a_retry_leaves_the_children_running():
    broker = booking(call(2))
    broker.cancel(1)

    broker.retry(1)
    broker.wait(FINISH_MS)

    assert broker.running() == [1, 2]


def test_a_deleted_task_still_compensates_a_child_that_finishes_in_time():
    broker = booking(call(2))
    broker.cancel(1)
    broker.forget(1)

    broker.finish(2)

    assert broker.running() == [100]
    broker.finish(100)
    assert broker.is_empty()


@pytest.mark.parametrize(("version", "has_completed"), [(4, False), (5, True)])
def test_children_are_cancelled_at_once_in_version_4_and_when_the_task_completes(version, has_completed):
    broker = booking(call(2), version=version)
    if has_completed:
        broker.change(1, run_now=True)
        broker.finish(1)
    else:
        broker.cancel(1)

    assert broker.state(2) == CANCELLED


def test_a_child_that_is_retried_alone_after_the_cancel_is_still_compensated():
    broker = booking(call(2))
    broker.cancel(1)
    broker.wait(FINISH_MS)
    broker.free_revoked_slots()
    broker.retry(2)

    broker.finish(2)

    assert broker.running() == [100]
