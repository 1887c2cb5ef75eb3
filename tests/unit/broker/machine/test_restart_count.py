"""How often a task has started over."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group
from tq.broker.machine.commands import CancelTask, RetryTask
from tq.messages.workflows import CALL


def restarts(broker, *numbers):
    """The counts on a restarted node."""
    tasks = broker.node.restart().machine.state.live_tasks
    return [tasks[task_id(number)].extras.restarts for number in numbers]


@pytest.mark.parametrize("has_steps", [False, True])
@pytest.mark.parametrize(("version", "expected"), [(3, [0, 0, 0, 0]), (4, [0, 1, 1, 2])])
def test_only_restarts_are_counted(version, expected, has_steps):
    broker, seen = Workflows(version=version), []
    broker.submit(spec(1))
    for revive in (broker.retry, broker.restart, broker.retry, broker.restart):
        if has_steps:
            broker.save(1, "step")
        broker.fail(1)
        revive(1)
        seen += restarts(broker, 1)
    assert seen == expected


def test_restarting_a_workflow_counts_for_the_members_that_run_again():
    broker = Workflows()
    broker.send(chain(1, group(2, call(3), call(4)), call(5)))
    broker.finish(3)
    broker.fail(4)
    broker.restart(1)
    assert broker.running() == [4] and restarts(broker, 4, 5) == [1, 1]


def test_restarting_a_child_does_not_count_for_its_caller():
    broker = Workflows()
    broker.submit(spec(1))
    broker.call_and_wait(1, call(2))
    broker.fail(2)
    broker.wait_for(1, CALL, "child")
    broker.fail(1)
    broker.restart(2)
    assert restarts(broker, 1, 2) == [0, 1]


def test_an_interrupted_restart_counts_once():
    broker = Workflows()
    broker.submit(spec(1))
    broker.save(1, "step")
    broker.fail(1)
    one = task_id(1)
    broker.apply(RetryTask(one, -1, True), CancelTask(one, False), RetryTask(one, -1))
    assert broker.running() == [1] and restarts(broker, 1) == [1]
