"""The data directory is created once, locked, and never reinitialized over existing data."""

import json
import os
import shutil
import subprocess
import sys
import zlib
from pathlib import Path

import pytest

from tests.system.broker.storage.data_dirs import first_start, open_dir
from tq.broker.storage.data_dir import read_marker
from tq.broker.storage.rocks import RocksStore
from tq.broker.tables import Table
from tq.errors import BrokerUnavailable, StoreDamaged, Unsupported
from tq.version import CLUSTER_VERSION


def test_directory_is_made_with_its_parents_and_keeps_its_identity(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b"
    first = open_dir(path)
    assert first.is_new
    first.close()

    uuid = first_start(path)

    again = open_dir(path)
    assert (again.node_uuid, again.disk_generation, again.is_new) == (uuid, 1, False)
    again.close()
    assert uuid == first.node_uuid


def test_two_directories_are_two_nodes(tmp_path: Path) -> None:
    assert first_start(tmp_path / "a") != first_start(tmp_path / "b")


def test_second_broker_is_refused_with_the_process_id_of_the_first(tmp_path: Path) -> None:
    held = open_dir(tmp_path)

    with pytest.raises(BrokerUnavailable, match=f"process {os.getpid()}"):
        open_dir(tmp_path)

    held.close()
    open_dir(tmp_path).close()


def test_directory_is_free_again_when_its_broker_was_killed(tmp_path: Path) -> None:
    script = (
        "import os, sys; from tq.broker.storage.data_dir import DataDir; from tq.clock import ManualClock\n"
        "held = DataDir.open(sys.argv[1], ManualClock()); os.kill(os.getpid(), 9)"
    )
    assert subprocess.run([sys.executable, "-c", script, str(tmp_path)], check=False).returncode == -9

    open_dir(tmp_path).close()


def test_start_that_was_interrupted_before_the_databases_were_made_is_finished(tmp_path: Path) -> None:
    open_dir(tmp_path).close()
    directory = open_dir(tmp_path)
    assert directory.is_new
    RocksStore.open(directory.store_path, create=True).close()
    directory.close()

    assert first_start(tmp_path) == directory.node_uuid


@pytest.mark.parametrize("missing", ["store", "journal"])
def test_missing_database_is_corruption_and_nothing_is_made_in_its_place(
    tmp_path: Path, missing: str
) -> None:
    first_start(tmp_path)
    shutil.rmtree(tmp_path / missing)

    with pytest.raises(StoreDamaged, match=f"{missing} is missing"):
        open_dir(tmp_path)

    assert not (tmp_path / missing).exists()


def test_databases_without_a_marker_are_corruption(tmp_path: Path) -> None:
    first_start(tmp_path)
    (tmp_path / "node.json").unlink()

    with pytest.raises(StoreDamaged, match="no node.json"):
        open_dir(tmp_path)

    assert not (tmp_path / "node.json").exists()


def test_changed_marker_is_corruption(tmp_path: Path) -> None:
    first_start(tmp_path)
    marker = tmp_path / "node.json"
    content = marker.read_bytes()
    for place in range(0, len(content), 7):
        broken = bytearray(content)
        broken[place] ^= 1
        marker.write_bytes(broken)
        try:
            open_dir(tmp_path).close()
        except StoreDamaged as error:
            assert "node.json" in error.text
        else:
            assert json.loads(broken) == json.loads(content), f"a change of byte {place} went unseen"


def test_directory_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    first_start(tmp_path)
    marker = tmp_path / "node.json"
    fields = json.loads(marker.read_text())["node"] | {"format": CLUSTER_VERSION + 1}
    crc = zlib.crc32(json.dumps(fields, sort_keys=True, separators=(",", ":")).encode())
    marker.write_text(json.dumps({"node": fields, "crc32": crc}))

    with pytest.raises(Unsupported, match="newer tq"):
        open_dir(tmp_path)


def test_database_that_was_synced_is_never_taken_for_new(tmp_path: Path) -> None:
    path = str(tmp_path / "store")
    store = RocksStore.open(path, create=True)
    store.write([(Table.LIVE, b"k", b"v")])
    store.close()
    for manifest in Path(path).glob("MANIFEST-*"):
        manifest.unlink()

    with pytest.raises(StoreDamaged):
        RocksStore.open(path, create=True)


def test_the_format_starts_at_1_and_only_rises(tmp_path: Path) -> None:
    first_start(tmp_path)
    formats = []
    for version in (1, 2, 1):
        directory = open_dir(tmp_path)
        directory.raise_format(version)
        directory.close()
        formats.append(read_marker(tmp_path).format)
    assert formats == [1, 2, 2]


def test_a_raised_format_survives_later_changes_of_the_marker(tmp_path: Path) -> None:
    directory = open_dir(tmp_path)
    directory.raise_format(3)
    directory.raise_format(2)
    directory.mark_used()
    directory.close()

    assert read_marker(tmp_path).format == 3


@pytest.mark.parametrize("emptied", ["store", "journal"])
def test_empty_directory_in_place_of_a_database_is_corruption(tmp_path: Path, emptied: str) -> None:
    first_start(tmp_path)
    shutil.rmtree(tmp_path / emptied)
    (tmp_path / emptied).mkdir()

    with pytest.raises(StoreDamaged, match=f"{emptied} is missing or has no CURRENT"):
        open_dir(tmp_path)
