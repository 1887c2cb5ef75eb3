"""The demo's tasks. Serve them with `tq-worker examples.demo.tasks:app`."""

import hashlib
import os
import sysconfig
import time
import zlib
from pathlib import Path
from typing import TypedDict

from lab.processes import wait_until
from tq import App, Retry, current

LIBRARY = Path(sysconfig.get_path("stdlib"))
EXCLUDED = frozenset({"__pycache__", "site-packages", "dist-packages"})
"""Subdirectories that are not part of the standard library."""
HOLD_SECONDS_MAX = 600

app = App()


class Digest(TypedDict):
    """Statistics of one file."""

    sha256: str
    bytes: int
    lines: int
    compressed_bytes: int


@app.task(queue="demo", kind="thread", timeout=120)
def digest_file(name: str) -> Digest:
    """Hash, count and compress one file of the standard library."""
    content = (LIBRARY / name).read_bytes()
    return Digest(
        sha256=hashlib.sha256(content).hexdigest(),
        bytes=len(content),
        lines=content.count(b"\n"),
        compressed_bytes=len(zlib.compress(content)),
    )


@app.task(queue="demo", kind="thread", timeout=HOLD_SECONDS_MAX)
def digest_when_released(name: str, release_file: str) -> Digest:
    """Runs until the file exists, so that its worker is certain to hold a task when it is killed."""
    current().publish("started", value=True)
    wait_until(Path(release_file).exists, HOLD_SECONDS_MAX, what=lambda: f"no {release_file}", every=0.05)
    return digest_file(name)


@app.task(queue="demo", max_retries=2, retry=Retry("fixed", base="200ms"))
def read_missing_file(name: str) -> Digest:
    """Always fails."""
    raise FileNotFoundError(f"{name} is not in the standard library")


@app.task(queue="demo", kind="thread", timeout=1, max_retries=0)
def read_endless_file() -> Digest:
    """Always times out."""
    deadline = time.monotonic() + 3600
    while time.monotonic() < deadline:
        pass
    raise AssertionError("the time limit did not end this task")


def library_files() -> list[str]:
    """Every file of the standard library, by its path below LIBRARY, sorted."""
    found = []
    for directory, directories, names in os.walk(LIBRARY):
        directories[:] = [name for name in directories if name not in EXCLUDED]
        found += [Path(directory, name).relative_to(LIBRARY).as_posix() for name in names]
    return sorted(found)
