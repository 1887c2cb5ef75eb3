"""The recordings have the commands and fields that no request shows, and this version reads them."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

import msgpack
import pytest

from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.broker import (
    RECORDED_AT_MS,
    named_id,
    serving,
)
from tests.integration.compatibility.holds import BLOCKED, HOLDS, SUSPECT
from tests.integration.compatibility.log_commands import noting_commands, unused_additions
from tests.integration.compatibility.recordings import recorded_since
from tq.broker.machine.commands import ApplyOptions, SetHoldPolicy
from tq.broker.machine.machine import Machine
from tq.broker.machine.outliers.table import GONE
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import MARKING, Composite, Durable, owner_key
from tq.broker.storage.keys import NAMESPACE_BYTES
from tq.broker.storage.rocks import RocksStore
from tq.broker.tables import SharedTable
from tq.clock import ManualClock
from tq.messages.workflows import GROUP
from tq.model import ids

pytestmark = pytest.mark.anyio
since_0_11_0 = pytest.mark.parametrize("release", recorded_since("0.11.0"))
since_0_12_0 = pytest.mark.parametrize("release", recorded_since("0.12.0"))


@contextmanager
def noting_states() -> Iterator[list[MachineState]]:
    """Yield a list that gets the state of each namespace that a broker loads, beginning with `default`."""
    states: list[MachineState] = []
    finish_restore = Machine.finish_restore

    def note_state(machine: Machine) -> None:
        states.append(machine.state)
        finish_restore(machine)

    with patch.object(Machine, "finish_restore", note_state):
        yield states


@since_0_11_0
def test_the_interrupted_rows_have_limits_for_task_types_and_a_marking_pass(recorded: Path) -> None:
    with closing(RocksStore.open(str(recorded / "interrupted/store"), create=False)) as store:
        sessions = [msgpack.unpackb(row) for _, row in store.scan(SharedTable.SESSION)]
        extras = [(key[NAMESPACE_BYTES:], row) for key, row in store.scan(SharedTable.EXTRA)]
    owners = [msgpack.unpackb(row) for key, row in extras if key == owner_key(int.from_bytes(key[2:10]))]

    assert [["run", 200]] in [row[-1] for row in sessions]
    assert MARKING in [Composite(*row).phase for row in owners if row[0] == GROUP]


@since_0_11_0
async def test_the_journal_has_the_commands_and_fields_of_cluster_version_9(recorded: Path) -> None:
    with noting_commands() as logged:
        async with serving(recorded / "crashed", ManualClock(RECORDED_AT_MS)):
            pass

    assert unused_additions(logged, 9) == set()
    assert any(isinstance(command, ApplyOptions) and command.tasks for command in logged)


@since_0_11_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_the_rows_have_the_fields_of_cluster_version_9(recorded: Path, directory: str) -> None:
    """These are the fields that no request shows, so `contents.txt` lacks them."""
    with noting_states() as states:
        async with serving(recorded / directory, ManualClock(RECORDED_AT_MS)):
            state = states[0]

            def owner(name: str) -> Composite | Durable:
                named = ids.from_text(task_id("two", name))
                return state.workflows.owner((state.live_tasks.get(named) or state.find_ended(named)).seq)

            (failing,) = state.find_queue_types("two-failing", "failing")
            records = state.outliers.records[failing.number]
            assert records.keys() == {named_id("two", "broken"), GONE}
            assert records[GONE].failed_ms and records[named_id("two", "broken")].is_held
            assert state.sessions[named_id("two", "peer")].is_away
            assert {slot < 0 for slots in state.kept.values() for slot in slots} == {False, True}
            assert owner("desk").starting_signals == ("request",)
            for name in ("dropped repairs", "member of dropped repairs"):
                assert owner(name).left_work and owner(name).left_count == 1
            assert owner("dropped repairs").attempted == 1
            assert owner("retried repairs").keeps_cancels
            assert owner("member of retried repairs").keeps_cancels


@since_0_12_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_the_policy_for_holds_and_the_blame_of_a_worker_are_read(
    recorded: Path, directory: str
) -> None:
    with noting_states() as states:
        async with serving(recorded / directory, ManualClock(RECORDED_AT_MS)):
            table = states[0].outliers
            (failing,) = states[0].find_queue_types("two-failing", "failing")
            record = table.get(failing.number, named_id("two", "broken"))

            assert table.has_policy
            assert record.is_proven
            assert len(record.failed_seqs) == len(record.failed_tokens) == record.failures
            assert (
                min(record.held_until_ms, record.absent_peer_until_ms, record.last_resort_ms) > RECORDED_AT_MS
            )


@since_0_12_0
async def test_a_suspect_and_the_turn_of_waiting_retries_are_read(recorded: Path) -> None:
    with noting_states() as states:
        async with serving(recorded / HOLDS, ManualClock(RECORDED_AT_MS)):
            records = {
                name: each
                for of_type in states[0].outliers.records.values()
                for name, each in of_type.items()
            }

    suspect, blocked = (records[named_id(queue, "broken")] for queue in (SUSPECT, BLOCKED))
    assert suspect.suspect_until_ms > RECORDED_AT_MS and not suspect.is_held
    assert blocked.turn_ms > RECORDED_AT_MS and blocked.turned_sequence and blocked.unturned


@since_0_12_0
async def test_the_journal_has_the_commands_and_fields_of_cluster_version_10(recorded: Path) -> None:
    with noting_commands() as logged:
        async with serving(recorded / "crashed", ManualClock(RECORDED_AT_MS)):
            pass

    assert unused_additions(logged, 10) == set()
    assert SetHoldPolicy in map(type, logged)
