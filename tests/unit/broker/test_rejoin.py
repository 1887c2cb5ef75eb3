"""When a node may discard its data, and that it never returns under its old identity without that data."""

import pytest

from tq.broker.admission.rejoin import is_redundant
from tq.broker.storage import rebuild
from tq.broker.storage.data_dir import DataDir, read_marker
from tq.clock import ManualClock
from tq.messages import Member


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([("leader", 11), ("follower", 11)], True),
        ([("leader", 10), ("follower", 10)], False),
        ([("leader", 11), ("follower", 10)], False),
        ([("leader", 11), ("unreachable", 11)], False),
        ([("leader", 11), ("observer", 11)], False),
        ([("leader", 11)], False),
        ([("leader", 11), ("follower", 11), ("follower", 11), ("unreachable", 3)], True),
        ([("leader", 11), ("follower", 11), ("follower", 3), ("follower", 3)], False),
    ],
)
def test_data_is_redundant_only_if_a_majority_without_the_node_is_ahead(others, expected):
    members = [Member(f"n{at}", "", role, 1, commit, commit) for at, (role, commit) in enumerate(others)]
    assert is_redundant("self", 10, [Member("self", "", "follower", 1, 10, 10), *members]) is expected


@pytest.fixture
def directory(tmp_path):
    opened = DataDir.open(tmp_path, ManualClock(1))
    for name in ("store", "journal", "damaged-1"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "CURRENT").touch()
    (tmp_path / "peers.json").touch()
    opened.mark_used()
    opened.close()
    return tmp_path


def test_nothing_is_discarded_without_a_request(directory):
    rebuild.finish_discard(directory, ManualClock(2))
    assert (read_marker(directory).disk_generation, (directory / "store/CURRENT").exists()) == (1, True)


@pytest.mark.parametrize("failing", ["write_durably", "sync_directory"])
def test_an_interrupted_discard_ends_with_a_new_generation(directory, monkeypatch, failing):
    def crash(*_):
        raise OSError("power loss")

    rebuild.request_discard(directory)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="power loss"):
        patch.setattr(rebuild, failing, crash)
        rebuild.finish_discard(directory, ManualClock(2))
    rebuild.finish_discard(directory, ManualClock(2))

    marker = read_marker(directory)
    assert (marker.disk_generation, marker.is_new) == (2, True)
    assert {path.name for path in directory.iterdir()} == {"LOCK", "node.json", "peers.json", "damaged-1"}
