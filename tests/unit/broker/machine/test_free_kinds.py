"""Freeing (queue, task type) pairs that have no task."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, spec, task_id
from tq.broker.machine.commands import CancelTask, DeleteTasks, FreeKinds, RaiseVersion, SetPause, SubmitTasks
from tq.broker.machine.handlers import submit
from tq.errors import BadRequest
from tq.messages import Submitted


@pytest.fixture
def scenario():
    scenario = Scenario()
    scenario.apply(RaiseVersion(2))
    return scenario


def test_kinds_are_found_by_queue_and_type():
    it = Scenario()
    it.submit(
        spec(1, queue="a", task_type="s"),
        spec(2, queue="a", task_type="t"),
        spec(3, queue="b", task_type="s"),
    )
    found = {("", ""): [1, 2, 3], ("a", ""): [1, 2], ("", "s"): [1, 3], ("b", "s"): [3], ("b", "t"): []}

    for names, numbers in found.items():
        assert [kind.number for kind in it.machine.state.find_kinds(*names)] == numbers


def test_only_kinds_without_tasks_are_freed(scenario):
    scenario.submit(spec(1, task_type="live"), spec(2, task_type="ended"), spec(3), spec(4, queue="other"))
    for number in (2, 3, 4):
        scenario.cancel(number)
    scenario.forget(3, 4)

    scenario.apply(FreeKinds((1, 2, 3, 4, 4, 99)))

    state = scenario.node.restart().machine.state
    assert list(state.kinds) == [("default", "live"), ("default", "ended")]
    assert list(scenario.machine.state.kinds_by_queue) == ["default"]


def test_number_is_not_reused_after_a_restart(scenario):
    scenario.submit(spec(1))
    scenario.apply(CancelTask(task_id(1), False), DeleteTasks((task_id(1),)), FreeKinds((1,)))
    scenario.node = scenario.node.restart()

    scenario.submit(spec(2))

    assert scenario.task(2).policy.kind.number == 2


def test_worker_receives_tasks_of_a_kind_that_was_freed_in_the_same_entry(scenario):
    scenario.open()
    scenario.submit(spec(1))
    scenario.settle(1)

    outcome = scenario.apply(DeleteTasks((task_id(1),)), FreeKinds((1,)), SubmitTasks((spec(2),)))

    assert leased(outcome) == [2]


def test_freeing_makes_space_until_the_numbers_run_out(scenario, monkeypatch):
    monkeypatch.setattr(submit, "KINDS_MAX", 1)
    monkeypatch.setattr(submit, "KIND_NUMBER_MAX", 2)
    for number in (1, 2):
        assert isinstance(scenario.submit(spec(number, queue=f"job-{number}")), Submitted)
        scenario.apply(
            CancelTask(task_id(number), False), DeleteTasks((task_id(number),)), FreeKinds((number,))
        )

    refusal = scenario.submit(spec(3))

    assert isinstance(refusal, BadRequest) and "can create no more" in str(refusal)


def test_queue_without_kinds_is_listed_only_while_it_is_paused():
    it = Scenario()

    it.apply(SetPause("empty", True, ""))
    assert list(it.machine.state.queue_names) == ["empty"]
    it.apply(SetPause("empty", False, ""))
    assert not list(it.machine.state.queue_names)
