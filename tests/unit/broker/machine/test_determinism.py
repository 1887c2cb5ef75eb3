"""The same log gives the same state, regardless of hash seed, node and restarts."""

import os
import subprocess
import sys

import pytest

from tests.unit.broker.machine.harness import Node, describe_result
from tests.unit.broker.machine.scenario import Scenario, spec
from tests.unit.broker.machine.workload import random_workload
from tq.broker.engine.commit.codec import unpack_entry
from tq.broker.machine.machine import Machine
from tq.broker.machine.restore import RESTORE_ORDER
from tq.broker.machine.state import POLICIES_MAX, MachineState
from tq.broker.tables import Table


@pytest.mark.bulk
@pytest.mark.parametrize("seed", range(3))
def test_same_log_gives_the_same_state_and_rows(seed: int) -> None:
    scenario = random_workload(seed)

    again = scenario.replay()

    assert again.machine.digest() == scenario.machine.digest()
    assert again.rows.tables == scenario.node.rows.tables


@pytest.mark.bulk
@pytest.mark.parametrize("seed", range(10, 14))
def test_restart_at_any_point_gives_the_same_results(seed: int) -> None:
    scenario = random_workload(seed)
    first = Node()
    first.check_each = False
    restarted: list[Node] = []
    for position, data in enumerate(scenario.log):
        entry = unpack_entry(data)[:2]
        word = describe_result(first.apply(position + 1, *entry))
        for node in restarted:
            assert describe_result(node.apply(position + 1, *unpack_entry(data)[:2])) == word
            assert node.machine.digest() == first.machine.digest()
        if position % 10 == 0:
            restarted = [*restarted[-3:], first.restart()]
            restarted[-1].check_each = False


@pytest.mark.bulk
def test_digest_does_not_depend_on_the_hash_seed() -> None:
    program = (
        "from tests.unit.broker.machine.workload import random_workload;"
        "print(random_workload(7, 120).machine.digest())"
    )
    digests = [
        subprocess.run(
            [sys.executable, "-c", program],
            env=os.environ | {"PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
            timeout=60,
        ).stdout
        for seed in ("1", "2")
    ]

    assert digests[0] == digests[1] != b""


def test_digest_tells_different_states_apart() -> None:
    first, second = Scenario(), Scenario()
    first.submit(spec(1))
    second.submit(spec(2))

    assert first.machine.digest() != second.machine.digest()


def test_row_of_a_table_that_is_not_state_is_a_broken_invariant() -> None:
    assert Table.PAYLOAD not in RESTORE_ORDER
    machine = Machine(Node().rows)

    with pytest.raises(AssertionError, match="not part of the state"):
        machine.restore(Table.PAYLOAD, 1, b"")


def test_entries_go_forward_only() -> None:
    scenario = Scenario()
    scenario.submit(spec(1))

    with pytest.raises(AssertionError, match="applied after"):
        scenario.machine.apply(1, scenario.now_ms, [])


def test_policies_are_shared_and_their_cache_is_bounded() -> None:
    scenario = Scenario()
    scenario.node.check_each = False
    scenario.submit(spec(1), spec(2))
    assert scenario.task(1).policy is scenario.task(2).policy

    scenario.submit(*[spec(number + 10, timeout_ms=number + 1) for number in range(POLICIES_MAX)])

    assert len(scenario.machine.state._policies) <= POLICIES_MAX
    assert scenario.task(10).policy.timeout_ms == 1


def test_state_of_a_broken_machine_is_noticed() -> None:
    scenario = Scenario()
    scenario.submit(spec(1))
    state: MachineState = scenario.machine.state
    state.totals[0] += 1

    with pytest.raises(AssertionError, match="totals"):
        scenario.machine.check()
