"""Cluster versions: what released versions write, raising the version, and decoding older rows."""

from hashlib import sha256

import msgpack
import pytest

from tests.unit.broker.machine.scenario import Scenario, spec, task_id
from tests.unit.broker.machine.workload import random_workload
from tq.broker.engine.commit.codec import pack_entry, unpack_attempt, unpack_ended, unpack_entry
from tq.broker.machine.commands import (
    COMMAND_CODES,
    COMMANDS,
    ImportTasks,
    RaiseVersion,
    SettleTasks,
    SubmitTasks,
)
from tq.broker.machine.gated_fields import as_of_version, find_gated_field
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.tables import Table
from tq.errors import Unsupported
from tq.messages import ErrorHandler, SettleItem, WorkflowNode
from tq.model.retry import FIXED, RetryPolicy
from tq.model.task import COMPLETED, Attempt, Counters, EndedTask, TaskSpec

WRITTEN_BY_RELEASE = {
    1: "d5913a82a789f36fec9311786597e773acf2c2fdf89c22924002d20d1800385d",
    3: "3a7e35816867b48da11897b5eb577f6901af57cac3815173670f34d35bc8482d",
    4: "d7b3bcfa788bf2391d3331c051e6819d4d566035314f9ed38999699965a01a55",
}
"""The hashes of the workload's log and rows in those releases. Never regenerate them from newer code."""


@pytest.mark.bulk
@pytest.mark.parametrize("version", WRITTEN_BY_RELEASE)
def test_a_released_version_writes_the_same_bytes_as_its_release(version: int) -> None:
    scenario = random_workload(5, 600, version=version)

    tables = sorted(
        (table.value, sorted(rows.items())) for table, rows in scenario.node.rows.tables.items() if rows
    )

    assert sha256(repr((scenario.log, tables)).encode()).hexdigest() == WRITTEN_BY_RELEASE[version]


def test_every_command_added_after_version_1_is_gated() -> None:
    added = {command for command, code in COMMAND_CODES.items() if code > COMMAND_CODES[RaiseVersion]}

    assert added == {command for command, row in COMMANDS.items() if row.version > 1 and row.feature}


def test_version_survives_a_restart_and_never_decreases() -> None:
    scenario = Scenario()
    scenario.submit(spec(1))
    assert scenario.node.restart().machine.state.version == 1

    scenario.apply(RaiseVersion(2))
    scenario.apply(RaiseVersion(1))

    assert scenario.node.restart().machine.state.version == scenario.replay().machine.state.version == 2


def test_newer_version_is_refused_in_the_log_and_in_the_store() -> None:
    newer = SUPPORTED_VERSION + 1
    with pytest.raises(Unsupported, match=f"version {newer}.*upgrade this node"):
        unpack_entry(pack_entry(0, [RaiseVersion(newer)]))
    with pytest.raises(Unsupported, match=f"version {newer}.*upgrade this node"):
        Scenario().machine.restore(Table.META, "machine", [1, 0, 0, newer, "a future field"])


def test_short_logged_rows_decode_with_defaults() -> None:
    one = task_id(1)
    short = [SubmitTasks([[one, "a"]]), ImportTasks([[one, "a", COMPLETED]]), SettleTasks(b"s", [[one, 7]])]

    assert unpack_entry(pack_entry(0, short))[1] == [
        SubmitTasks((TaskSpec(one, "a"),)),
        ImportTasks((EndedTask(one, "a", COMPLETED),)),
        SettleTasks(b"s", (SettleItem(one, 7),)),
    ]


def test_short_stored_rows_decode_with_defaults() -> None:
    ended = msgpack.packb([1, 1, 150, 1_000, 3, [FIXED], COMPLETED, 5, 6, 3, [2], None])

    assert unpack_ended(ended) == EndedRecord(
        1, 1, 150, 1_000, 3, RetryPolicy(FIXED), COMPLETED, 5, 6, 3, Counters(errors=2), None
    )
    assert unpack_attempt(msgpack.packb([1, "w", 2, 3])) == Attempt(1, "w", 2, 3)


def test_added_task_field_is_gated_until_its_version() -> None:
    tasks = (spec(1), spec(2, result_ttl_ms=1))

    assert find_gated_field(SubmitTasks(tasks), 1) == (2, "result_ttl")
    assert find_gated_field(SubmitTasks(tasks), 2) is find_gated_field(SubmitTasks(tasks[:1]), 1) is None


def test_nested_task_is_gated_and_cut_to_the_fields_of_its_version() -> None:
    plain, newer = spec(1), spec(2, result_ttl_ms=1)
    node = WorkflowNode(plain, on_error=ErrorHandler(newer))

    row = as_of_version(node, 1)

    assert find_gated_field(node, 1) == (2, "result_ttl")
    assert row == node._replace(task=plain[: TaskSpec._fields.index("result_ttl_ms")])[:-1]
    assert as_of_version(node, SUPPORTED_VERSION) is node
