"""RocksDB's file names, and durable file operations."""

from __future__ import annotations

import os
import re
from pathlib import Path

from tq.errors import StoreDamaged

try:
    import fcntl
except ImportError:  # Windows, where only the in-memory broker of `tq.testing` runs
    fcntl = None  # type: ignore[assignment]

FULL_FSYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""Set on macOS, where `fsync` does not flush the drive's write cache."""

CURRENT = "CURRENT"
_CURRENT_CONTENT = re.compile(rb"MANIFEST-(\d+)\n")
_WAL_NAME = re.compile(r"(\d+)\.log")


def wal_files(directory: str) -> list[tuple[int, Path]]:
    """(number, path) of the write-ahead logs, oldest first."""
    found = []
    for name in os.listdir(directory):
        if match := _WAL_NAME.fullmatch(name):
            found.append((int(match[1]), Path(directory, name)))
    return sorted(found)


def manifest_number(directory: str) -> int:
    """Number of the manifest in use. Raises StoreDamaged when CURRENT does not name one."""
    path = Path(directory, CURRENT)
    match = _CURRENT_CONTENT.fullmatch(path.read_bytes())
    if match is None:
        raise StoreDamaged(f"{path} is corrupt: it does not name a manifest")
    return int(match[1])


def manifest_path(directory: str, number: int) -> Path:
    return Path(directory, f"MANIFEST-{number:06d}")


def has_database(directory: str) -> bool:
    """Whether RocksDB ever finished creating a database here."""
    return Path(directory, CURRENT).exists()


def sync_file(descriptor: int, *, data_only: bool = False) -> None:
    """Make a file durable. `data_only` may skip metadata such as timestamps."""
    if FULL_FSYNC is not None:
        fcntl.fcntl(descriptor, FULL_FSYNC)
    elif data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def sync_directory(directory: str | Path) -> None:
    """Make the creation, renaming and removal of the directory's entries durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def write_durably(path: Path, content: bytes) -> None:
    """Create or replace a file atomically and durably."""
    staging = path.with_name(path.name + ".new")
    with open(staging, "wb") as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    os.replace(staging, path)
    sync_directory(path.parent)
