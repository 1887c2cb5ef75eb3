"""From cluster version 2, an entry resolves a bounded number of dependents and ticks resolve the rest."""

from random import Random

import pytest

from tests.unit.broker.machine.harness import describe_result
from tests.unit.broker.machine.scenario import Scenario, leased, spec, task_id
from tq.broker.engine.commit.codec import pack_writes
from tq.broker.machine import finalize, state
from tq.broker.machine.commands import (
    CancelTask,
    ChangeTask,
    DeleteTasks,
    RaiseVersion,
    RetryTask,
    SettleTasks,
    SubmitTasks,
    Tick,
)
from tq.broker.tables import Table
from tq.messages import SettleItem
from tq.model.task import BLOCKED, DEAD_LETTER

LIMIT = 2
LEAVES = range(2, 20)


@pytest.fixture
def scenario(monkeypatch: pytest.MonkeyPatch) -> Scenario:
    for module in (state, finalize):
        monkeypatch.setattr(module, "DEPENDENTS_MAX", LIMIT)
    scenario = Scenario()
    scenario.apply(RaiseVersion(2))
    return scenario


def run_ticks(scenario: Scenario) -> None:
    """Tick until nothing is due, restarting before each entry."""
    while scenario.machine.next_due_ms() == scenario.now_ms:
        scenario.node = scenario.node.restart()
        assert len(scenario.wait(0).changed) <= 2 * LIMIT
    assert len(scenario.node.rows.tables[Table.META]) == 1


@pytest.mark.parametrize("is_chain", [False, True])
def test_failure_reaches_every_dependent_in_bounded_entries(scenario: Scenario, is_chain: bool) -> None:
    scenario.submit(spec(1), *[spec(n, dependencies=[n - 1 if is_chain else 1]) for n in LEAVES])

    assert len(scenario.cancel(1).changed) <= 1 + LIMIT
    scenario.forget(1)
    run_ticks(scenario)

    assert {scenario.state(n) for n in LEAVES} == {DEAD_LETTER}
    assert "ended as cancelled" in scenario.record(2).reason


def test_completion_releases_dependents_in_submission_order(scenario: Scenario) -> None:
    scenario.submit(spec(1), *[spec(n, dependencies=[1], task_type="leaf") for n in LEAVES])
    scenario.open()

    scenario.settle(1)
    assert "dependencies have finished" in scenario.wait_reason(2)
    run_ticks(scenario)

    assert leased(scenario.open("w2", 99, task_types=("leaf",))) == list(LEAVES)


def test_dependent_retried_meanwhile_waits_for_the_retried_dependency(scenario: Scenario) -> None:
    scenario.submit(spec(1), *[spec(n, dependencies=[1]) for n in LEAVES])
    for number in (1, 2):
        scenario.cancel(number)
        scenario.retry(number)

    run_ticks(scenario)

    assert (scenario.state(2), scenario.state(3)) == (BLOCKED, DEAD_LETTER)


def test_dependency_that_ends_twice_resolves_both_sets_of_dependents(scenario: Scenario) -> None:
    scenario.submit(spec(1), *[spec(n, dependencies=[1]) for n in range(2, 8)])
    scenario.cancel(1)
    scenario.retry(1)
    scenario.submit(*[spec(n, dependencies=[1]) for n in range(8, 14)])
    scenario.cancel(1)
    assert len(scenario.machine.state.deferred) == 2

    run_ticks(scenario)

    assert {scenario.state(n) for n in range(2, 14)} == {DEAD_LETTER}


@pytest.mark.bulk
@pytest.mark.parametrize("seed", range(20))
def test_restarted_node_agrees_under_random_commands(scenario: Scenario, seed: int) -> None:
    rng = Random(seed)
    graph = tuple(spec(n, dependencies=rng.sample(range(min(n, 5)), min(n, 2))) for n in range(14))
    scenario.submit(*graph)
    scenario.open()
    for _ in range(50):
        one = task_id(rng.randrange(7))
        held = scenario.machine.state.sessions[b"w1"].held.items()
        settle = SettleTasks(b"w1", tuple(SettleItem(*lease) for lease in held))
        choices = [CancelTask(one, False), RetryTask(one, -1), DeleteTasks((one,)), ChangeTask(one, 9, False)]
        commands = rng.sample([*choices, settle, SubmitTasks(graph), Tick()], 2)
        restarted = scenario.node.restart()

        expected = describe_result(scenario.apply(*commands))

        assert describe_result(restarted.apply(len(scenario.log), scenario.now_ms, commands)) == expected


def test_ending_a_dependency_writes_the_same_rows_for_any_number_of_dependents(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2), *[spec(n, dependencies=[1 if n < 6 else 2]) for n in range(3, 60)])

    few, many = (pack_writes(scenario.cancel(number).writes) for number in (1, 2))

    assert [len(value or b"") for *_, value in few] == [len(value or b"") for *_, value in many]


def test_dependents_that_depend_on_each_other_are_finished_once(scenario: Scenario) -> None:
    scenario.submit(
        spec(1), spec(2, dependencies=[1]), *[spec(n, dependencies=[1, n - 1]) for n in LEAVES[1:]]
    )

    scenario.cancel(1)
    run_ticks(scenario)

    assert {scenario.state(n) for n in LEAVES} == {DEAD_LETTER}
