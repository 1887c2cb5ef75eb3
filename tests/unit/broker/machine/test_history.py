"""Saved history and releases in the machine's rows."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, open_command, spec
from tq.broker.machine.commands import RaiseVersion, SaveHistory
from tq.broker.tables import Table
from tq.model.task import Cause


def test_saved_rows_replace_earlier_ones_and_are_restored():
    it = Scenario()
    it.apply(RaiseVersion(3), SaveHistory((("hour/0", b"old"), ("day/0", b"kept"))))
    before = it.machine.digest()
    it.apply(SaveHistory((("hour/0", b"new"),)))

    restored = it.node.restart().machine

    assert restored.state.history == {"hour/0": b"new", "day/0": b"kept"}
    assert restored.digest() == it.machine.digest() != before


@pytest.mark.parametrize(("version", "release"), [(2, ""), (3, "v1")])
def test_a_release_is_stored_with_the_session_and_its_attempts_from_version_3(version, release):
    it = Scenario()
    it.apply(RaiseVersion(version))
    it.submit(spec(1))
    it.apply(open_command("w1", 1)._replace(release="v1"))
    it.node = it.node.restart()

    outcome = it.settle(1, cause=Cause.FATAL)

    (row,) = (row for table, _, row in outcome.writes if table is Table.ATTEMPT)
    assert [each for each in row[7:] if each] == ([release] if release else [])
    assert version == 3 or len(row) == 7
