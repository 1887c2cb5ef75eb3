"""Emptying a queue interrupts no work that is under way."""

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group
from tq.broker.machine.commands import CancelTask
from tq.messages.workflows import SLEEP
from tq.model.task import CANCELLED, IN_PROGRESS, Cause


def empty(it):
    """Return the numbers of the tasks that are left."""
    for each in reversed(list(it.machine.state.live_tasks)):
        it.apply(CancelTask(each, False, unstarted=True))
    it.drain_agenda()
    return sorted(int.from_bytes(each) for each in it.machine.state.live_tasks)


def test_only_running_and_started_durable_tasks_are_left():
    it = Workflows()
    it.submit(spec(1), spec(2), spec(3), spec(4))
    it.wait_for(2, SLEEP, "nap", 60_000)
    it.suspend(2)
    it.settle(3, cause=Cause.ERROR, park_reason="it does not fit")
    it.settle(4, cause=Cause.ERROR)
    it.submit(spec(5, queue="idle"), spec(6, delay_ms=1_000), spec(7, dependencies=[6]))
    assert empty(it) == [1, 2, 3]
    assert {it.state(number) for number in (4, 5, 6, 7)} == {CANCELLED}


def test_the_descendants_and_compensations_of_a_durable_task_are_left():
    it = Workflows()
    it.submit(spec(1), spec(2))
    it.call_and_wait(1, group(10, call(11, queue="idle")))
    it.compensate(2, "undo", call(20, queue="idle"))
    it.fail(2)
    it.drain_agenda()
    live = sorted(int.from_bytes(each) for each in it.machine.state.live_tasks)
    assert len(live) == 4
    assert empty(it) == live


def test_a_workflow_ends_once_its_running_members_have():
    it = Workflows()
    it.send(chain(1, call(2), group(3, call(4))))
    it.send(group(5, call(6), call(7, queue="idle")))
    it.send(chain(8, call(9, queue="idle"), call(10)))
    assert not {4, 7, 8, 9, 10} & set(empty(it))
    assert it.state(2) == it.state(6) == IN_PROGRESS
    it.finish(2)
    it.finish(6)
    it.drain_agenda()
    assert task_id(1) not in it.machine.state.live_tasks and not it.machine.state.live_tasks
