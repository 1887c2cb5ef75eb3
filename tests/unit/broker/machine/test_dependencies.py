"""Dependencies: blocked until the last one completes, dead letter when one does not."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, spec, task_id
from tq.broker.machine.commands import DeleteTasks, RaiseVersion
from tq.broker.machine.records import EndedRecord
from tq.messages import Submitted
from tq.model.task import (
    BLOCKED,
    DEAD_LETTER,
    IN_PROGRESS,
    PENDING,
    SCHEDULED,
    Cause,
)


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


def test_blocked_task_wakes_when_the_last_dependency_completes(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2), spec(3, dependencies=[1, 2, 1]))
    scenario.open(capacity=2)
    scenario.settle(1)
    assert scenario.state(3) == BLOCKED

    outcome = scenario.settle(2)

    assert leased(outcome) == [3]


def test_dependency_that_has_completed_already_does_not_block(scenario: Scenario) -> None:
    scenario.submit(spec(1))
    scenario.open()
    scenario.settle(1)

    scenario.submit(spec(2, dependencies=[1]))

    assert scenario.state(2) == IN_PROGRESS


def test_ended_task_is_looked_up_once_however_many_depend_on_it(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario.submit(spec(1))
    scenario.open()
    scenario.settle(1)
    asked: list[bytes] = []
    look_up = scenario.node.rows.get

    def noted(one: bytes) -> EndedRecord | None:
        asked.append(one)
        return look_up(one)

    monkeypatch.setattr(scenario.node.rows, "get", noted)
    scenario.node.check_each = False

    scenario.submit(*[spec(number, dependencies=[1]) for number in range(2, 9)])

    assert asked.count(task_id(1)) == 1


def test_blocked_and_scheduled_task_waits_for_both(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2, dependencies=[1], delay_ms=1_000))
    scenario.open()
    scenario.settle(1)
    assert scenario.state(2) == SCHEDULED

    assert leased(scenario.wait(1_000)) == [2]


@pytest.mark.parametrize("cause", [Cause.FATAL, Cause.CANCELLED])
def test_dependency_that_does_not_complete_moves_dependents_to_dead_letter_with_the_reason(
    scenario: Scenario, cause: Cause
) -> None:
    scenario.submit(spec(1), spec(2, dependencies=[1]), spec(3, dependencies=[2]))
    scenario.open()

    scenario.settle(1, cause=cause)

    word = "dead_letter" if cause == Cause.FATAL else "cancelled"
    assert scenario.record(2).reason == f"its dependency 00000000-0000-0000-0000-000000000001 ended as {word}"
    assert (
        scenario.record(3).reason
        == "its dependency 00000000-0000-0000-0000-000000000002 ended as dead_letter"
    )
    assert scenario.machine.state.dependents == {}


def test_dependency_that_had_failed_before_sends_the_task_to_dead_letter_at_once(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.cancel(1)

    reply = scenario.submit(spec(3, dependencies=[2, 1]))

    assert isinstance(reply, Submitted) and reply.states == bytes([DEAD_LETTER])
    assert "ended as cancelled" in scenario.record(3).reason
    assert scenario.machine.state.dependents == {}


def test_failure_propagates_through_a_long_chain_without_recursion() -> None:
    scenario = Scenario()
    scenario.node.check_each = False
    chain = [spec(1)] + [spec(number, dependencies=[number - 1]) for number in range(2, 10_001)]
    scenario.submit(*chain)

    scenario.cancel(1)

    assert scenario.machine.state.totals[DEAD_LETTER] == 9_999
    assert scenario.machine.state.live_tasks == {} and scenario.machine.state.dependents == {}


def test_diamond_of_dependents_fails_once(scenario: Scenario) -> None:
    scenario.submit(
        spec(1), spec(2, dependencies=[1]), spec(3, dependencies=[1]), spec(4, dependencies=[3, 2, 1])
    )

    outcome = scenario.cancel(1)

    assert len(outcome.ended) == 4
    assert scenario.machine.state.totals[DEAD_LETTER] == 3


def test_dependents_wake_in_the_order_they_were_submitted(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2, dependencies=[1]), spec(3, dependencies=[1]))
    scenario.cancel(2)
    scenario.retry(2)
    scenario.open()
    scenario.open("w2", capacity=0)

    scenario.settle(1)

    assert (scenario.state(2), scenario.state(3)) == (IN_PROGRESS, PENDING)


def test_cancelled_dependent_is_unlinked(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2), spec(3, dependencies=[1, 2]), spec(4, dependencies=[1]))

    scenario.cancel(3)

    assert {key: list(one) for key, one in scenario.machine.state.dependents.items()} == {
        task_id(1): [task_id(4)]
    }


def test_new_task_under_the_id_of_a_purged_dependency_is_not_waited_for(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2), spec(3, dependencies=[1, 2]))
    scenario.open()
    scenario.settle(1)
    scenario.forget(1)
    scenario.submit(spec(1, delay_ms=99_000))

    scenario.node = scenario.node.restart()
    outcome = scenario.settle(2)

    assert leased(outcome) == [3]


def test_reused_dependency_id_does_not_prevent_a_retry(
    scenario: Scenario,
) -> None:
    scenario.submit(spec(1), spec(2, dependencies=[1]))
    scenario.cancel(1)
    scenario.forget(1)
    scenario.submit(spec(1))
    scenario.cancel(1)

    scenario.retry(2)

    assert scenario.state(2) == PENDING


def test_retention_spares_a_task_until_its_last_dependent_has_ended(scenario: Scenario) -> None:
    scenario.apply(RaiseVersion(8))
    scenario.open()
    scenario.submit(spec(1), *(spec(number, dependencies=[1], delay_ms=9) for number in (2, 3)))
    scenario.settle(1)
    deleting = DeleteTasks((task_id(1),), spares_dependencies=True)

    for dependent in (2, 3):
        scenario.node = scenario.node.restart()
        assert scenario.apply(deleting).replies[0].purged == 0
        scenario.cancel(dependent)
    assert scenario.apply(deleting).replies[0].purged == 1
