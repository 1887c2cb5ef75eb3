"""The parts of an accepted batch are stored until their tasks are created."""

from tests.unit.broker.machine.scenario import Scenario, spec, task_id
from tq.broker.machine.commands import AddStagedTasks, RaiseVersion, StagedPart, StageTasks
from tq.errors import BadRequest
from tq.messages import Done
from tq.model.task import BLOCKED, FlowSpec


def test_a_part_survives_a_restart_and_is_added_once():
    scenario, flow = Scenario(), FlowSpec(1, "key")
    parts = StagedPart("a", (spec(1, flow=flow),)), StagedPart("b", (spec(2, flow=flow),))
    scenario.apply(RaiseVersion(3), StageTasks(parts), AddStagedTasks("a"))

    scenario.node = scenario.node.restart()
    assert list(scenario.machine.state.staged) == ["b"]
    scenario.apply(AddStagedTasks("b"))

    assert scenario.task(2).extras.flow == flow
    assert scenario.apply(AddStagedTasks("b")).replies == [Done()]
    assert not scenario.node.restart().machine.state.staged


def test_a_task_depends_on_the_task_that_replaced_a_duplicate_in_an_earlier_part():
    scenario = Scenario()
    scenario.submit(spec(1, unique_key="order"))
    tasks = spec(2, unique_key="order"), spec(3), spec(4, dependencies=(2, 3))
    parts = tuple(StagedPart(name, (task,)) for name, task in zip("abc", tasks, strict=True))
    scenario.apply(RaiseVersion(3), StageTasks(parts), AddStagedTasks("a"))

    scenario.node = scenario.node.restart()
    scenario.apply(AddStagedTasks("b"), AddStagedTasks("c"))

    assert (scenario.state(4), scenario.task(4).extras.dependencies) == (BLOCKED, (task_id(1), task_id(3)))


def test_a_missing_dependency_refuses_every_part():
    scenario = Scenario()
    parts = StagedPart("a", (spec(1),)), StagedPart("b", (spec(2, dependencies=(9,)),))

    replies = scenario.apply(RaiseVersion(3), StageTasks(parts), AddStagedTasks("a")).replies

    assert isinstance(replies[1], BadRequest) and not scenario.machine.state.live_tasks
