"""After a bit flip or truncation in any file, the broker either has all its data or refuses to start.

The directories come from real processes, one closed cleanly and one killed. Each had two earlier runs, so it
has tables, WALs and a manifest history.
"""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from lab.corruption import data_bytes
from tests.faults.storage import small_broker
from tests.faults.storage.small_broker import live
from tq.errors import StoreDamaged

SEED = int(os.environ.get("TQ_TEST_SEED", "1"))
CASES = int(os.environ.get("TQ_TEST_CASES", "3"))
"""Bit flips and truncations per kind of file. Set TQ_TEST_CASES for a longer run."""
IGNORED_BY_ROCKSDB = ("OPTIONS-*", "IDENTITY")
"""Damage to these changes nothing; one case of each sort is enough."""
NOT_DATA = ("LOG", "LOCK")
"""RocksDB's info log and lock file."""


@pytest.fixture(scope="module", params=["clean", "hang"], ids=["closed well", "killed"])
def lived_in(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, int]:
    """(data directory, last acknowledged entry)."""
    path = tmp_path_factory.mktemp("lived") / "data"
    live(path, 250, "clean")
    live(path, 200, "clean")
    return path, live(path, 130, request.param)


def test_intact_directory_has_everything(lived_in: tuple[Path, int], tmp_path: Path) -> None:
    path, acknowledged = lived_in
    shutil.copytree(path, tmp_path / "data")

    last, held = small_broker.recovered(tmp_path / "data")

    assert last >= acknowledged
    assert held == small_broker.expected(last)


@pytest.mark.parametrize("database", ["store", "journal"])
@pytest.mark.parametrize(
    "kind", ["*.sst", "*.log", "MANIFEST-*", "CURRENT", "OPTIONS-*", "IDENTITY", "WITNESS"]
)
def test_corrupt_file_is_refused_or_everything_is_there(
    lived_in: tuple[Path, int], tmp_path: Path, database: str, kind: str
) -> None:
    path, acknowledged = lived_in
    rng = Random(f"{SEED} {database} {kind}")
    files = [file for file in (path / database).glob(kind) if data_bytes(file)]
    refused = 0
    cases = 0
    for what, victim, content in damages(files, rng, 1 if kind in IGNORED_BY_ROCKSDB else CASES):
        copy = tmp_path / f"case{cases}"
        clone(path, copy)
        (copy / database / victim.name).unlink()
        (copy / database / victim.name).write_bytes(content)
        cases += 1
        try:
            last, held = small_broker.recovered(copy)
        except StoreDamaged as error:
            refused += 1
            assert str(copy) in error.text
            assert "estore" in error.text, "it says what to do"
        else:
            assert last >= acknowledged, f"{what}: acknowledged entries are gone (TQ_TEST_SEED={SEED})"
            assert held == small_broker.expected(last), f"{what}: opened with less (TQ_TEST_SEED={SEED})"
        shutil.rmtree(copy)
    # A clean shutdown leaves only an empty WAL.
    assert cases or kind == "*.log"
    if kind in ("*.sst", "CURRENT", "MANIFEST-*"):
        assert refused, "a test of damage that never meets any proves nothing"


def damages(files: list[Path], rng: Random, number: int) -> Iterator[tuple[str, Path, bytes]]:
    """Yield (description, file, corrupt contents) for each bit flip and truncation."""
    for _ in range(number if files else 0):
        file = rng.choice(files)
        content = bytearray(file.read_bytes())
        place, bit = rng.randrange(data_bytes(file)), rng.randrange(8)
        content[place] ^= 1 << bit
        yield f"bit {bit} of byte {place} of {file.name}", file, bytes(content)
    for turn in range(number if files else 0):
        file = rng.choice(files)
        size = data_bytes(file)
        end = (size - 1, 0, rng.randrange(size))[turn % 3]
        yield f"{file.name} cut at byte {end} of {size}", file, file.read_bytes()[:end]


def clone(path: Path, copy: Path) -> None:
    """Tables and logs are never changed in place, so links do for them."""
    copy.mkdir()
    shutil.copy(path / "node.json", copy)
    for database in ("store", "journal"):
        (copy / database).mkdir()
        for file in (path / database).iterdir():
            target = copy / database / file.name
            if file.suffix in (".sst", ".log"):
                os.link(file, target)
            elif not file.name.startswith(NOT_DATA):
                shutil.copy(file, target)
