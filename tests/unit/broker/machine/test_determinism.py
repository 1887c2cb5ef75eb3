"""The same log gives the same state, regardless of hash seed, node and restarts."""

from __future__ import annotations

import os
import random
import subprocess
import sys

import pytest

from tests.unit.broker.machine.harness import Node, describe_result
from tests.unit.broker.machine.scenario import Scenario, imported, open_command, spec, task_id
from tq.broker.engine.commit.codec import unpack_entry
from tq.broker.machine.commands import (
    CancelTask,
    ChangeCapacity,
    ChangeTask,
    ClaimTasks,
    CloseSession,
    Command,
    DeleteTasks,
    ExtendLeases,
    FreeQueueTypes,
    ImportTasks,
    LimitLeases,
    RaiseVersion,
    RetryTask,
    SetPause,
    SettleTasks,
    SubmitTasks,
    Tick,
    UpdatePrefetch,
)
from tq.broker.machine.machine import Machine
from tq.broker.machine.restore import RESTORE_ORDER
from tq.broker.machine.state import POLICIES_MAX, MachineState
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.tables import Table
from tq.messages import SettleItem
from tq.task import ENDED_STATES, Cause


def random_workload(seed: int, entries: int = 150, version: int = SUPPORTED_VERSION) -> Scenario:
    """Run a seeded mix of commands. `test_versions` pins its output in versions 1 and 3; keep that."""
    rng = random.Random(seed)
    scenario = Scenario()
    scenario.node.check_each = False
    for entry in range(entries):
        if version > 1 and entry == entries // 3:
            scenario.apply(RaiseVersion(version))
        scenario.now_ms += rng.choice((0, 1, 30, 900, 8_000, -500))
        scenario.apply(*[_command(rng, scenario) for _ in range(rng.choice((1, 1, 2, 4)))])
    return scenario


def _command(rng: random.Random, scenario: Scenario) -> Command:
    state = scenario.machine.state
    number, name = rng.randrange(60), rng.choice("abcdef")
    running = [live for live in state.live_tasks.values() if live.lease]
    if state.version > 1 and state.live_tasks and rng.random() < 0.2:
        return ChangeTask(
            rng.choice(list(state.live_tasks)), rng.choice((None, 0, 150, 255)), rng.random() < 0.5
        )
    if state.version > 1 and rng.random() < 0.1:
        return FreeQueueTypes(tuple(state.queue_types_by_number))
    if state.version > 1 and state.sessions and rng.random() < 0.2:
        session = rng.choice(list(state.sessions.values()))
        started, returned = (tuple(one for one in session.held.items() if rng.random() < 0.2) for _ in "ab")
        waiting = tuple(session.held.items())[:1] if state.version > 2 else ()
        return UpdatePrefetch(session.session_id, rng.choice((None, 0, 3, 5)), started, returned, waiting)
    if state.version > 2 and rng.random() < 0.05:
        return LimitLeases(rng.choice((0, 2, 1_000, 1_000)))
    roll = rng.randrange(20)
    if roll < 7:
        depend = [rng.randrange(60)] if rng.random() < 0.3 else []
        fields = {
            "queue": rng.choice("xyz"),
            "priority": rng.choice((0, 150, 255)),
            "delay_ms": rng.choice((0, 0, 50)),
        }
        fields |= {"timeout_ms": rng.choice((1_000, 60_000)), "unique_key": rng.choice(("", "", "k"))}
        if state.version > 1:
            fields["result_ttl_ms"] = rng.choice((0, 2_000))
        return SubmitTasks((spec(number, dependencies=depend, **fields), spec(number + 100, **fields)))
    if roll < 13 and running:
        live = rng.choice(running)
        assert live.lease is not None
        if roll == 7:
            return ExtendLeases(live.lease.session_id, ((live.task_id, live.lease.token, 500),))
        cause = rng.choice((0, 0, *map(int, Cause)))
        progress = rng.choice((None, (roll, name))) if state.version > 3 else None
        item = SettleItem(live.task_id, live.lease.token, cause, progress=progress)
        return SettleTasks(live.lease.session_id, (item,))
    others: list[Command] = [
        open_command(name, rng.randrange(4), queues=tuple(rng.sample("xyz", 2))),
        open_command(name, rng.randrange(4), queues=("x", "y", "z")),
        CloseSession(name.encode(), rng.choice((Cause.RELEASED, Cause.LEASE_LOST))),
        ChangeCapacity(name.encode(), rng.randrange(3)),
        ClaimTasks(name.encode(), rng.randrange(3)),
        CancelTask(task_id(number), True),
        RetryTask(task_id(number), -1, state.version > 3 and rng.random() < 0.5),
        DeleteTasks((task_id(number), task_id(number + 100))),
        ImportTasks(
            (imported(number, state=rng.choice(ENDED_STATES), queue=rng.choice("xyz"), failures=number % 3),)
        ),
        SetPause(rng.choice("xyz"), rng.random() < 0.3, "why"),
        Tick(),
        Tick(),
    ]
    return rng.choice(others)


@pytest.mark.parametrize("seed", range(3))
def test_same_log_gives_the_same_state_and_rows(seed: int) -> None:
    scenario = random_workload(seed)

    again = scenario.replay()

    assert again.machine.digest() == scenario.machine.digest()
    assert again.rows.tables == scenario.node.rows.tables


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


def test_digest_does_not_depend_on_the_hash_seed() -> None:
    program = (
        "from tests.unit.broker.machine.test_determinism import random_workload;"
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
