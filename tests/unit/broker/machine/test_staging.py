"""The parts of an accepted batch are stored until their tasks are created."""

from tests.unit.broker.machine.scenario import Scenario, spec
from tq.broker.machine.commands import AddStagedTasks, RaiseVersion, StagedPart, StageTasks
from tq.messages import Done
from tq.task import FlowSpec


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
