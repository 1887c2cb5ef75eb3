"""Locate the data in a file, for tests that corrupt it."""

from __future__ import annotations

from pathlib import Path


def data_bytes(path: Path) -> int:
    """The file's length without trailing zeros, which are only preallocated WAL space."""
    return len(path.read_bytes().rstrip(b"\0"))
