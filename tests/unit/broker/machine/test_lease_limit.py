"""The limit on running tasks that the leader sets when disk space is short."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, spec
from tq.broker.machine.commands import NO_LEASE_LIMIT, LimitLeases, RaiseVersion
from tq.model.task import FlowSpec


@pytest.mark.parametrize("flow", [None, FlowSpec(concurrency=10)], ids=["plain", "keyed"])
def test_no_more_tasks_run_than_the_limit_allows(flow):
    scenario = Scenario()
    scenario.apply(RaiseVersion(3), LimitLeases(2))
    scenario.submit(*(spec(number, flow=flow) for number in range(1, 7)))

    assert leased(scenario.open(capacity=10)) == [1, 2]
    assert scenario.wait_reason(3).startswith("only 2 tasks may run, to leave disk space")
    assert leased(scenario.settle(1)) == [3]

    scenario.apply(LimitLeases(0))
    assert leased(scenario.settle(2, 3)) == []
    assert scenario.wait_reason(4).startswith("no task starts")
    assert scenario.node.restart().machine.state.lease_limit == 0

    assert leased(scenario.apply(LimitLeases(NO_LEASE_LIMIT))) == [4, 5, 6]
