"""Gives a test a copy of the directories that each release has recorded."""

import subprocess
from pathlib import Path

import pytest

from tests.integration.compatibility import recordings
from tests.integration.compatibility.recordings import RECORDED
from tests.support.release import unpack


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(params=RECORDED)
def release(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("unpacked")


@pytest.fixture
def recorded(release: str, unpacked: Path, tmp_path: Path) -> Path:
    """A copy of the release's directories. Unlike `copytree`, `cp` keeps a sparse journal sparse."""
    if not (original := unpacked / release).exists():
        unpack((recordings.directory_of(release) / "directories.tar.xz").read_bytes(), original)
    subprocess.run(["cp", "-pR", *original.iterdir(), tmp_path], check=True)
    return tmp_path
