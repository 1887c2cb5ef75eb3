"""For who damages files on purpose: where the data is."""

from __future__ import annotations

from pathlib import Path


def data_bytes(path: Path) -> int:
    """Length of a file without the zeros at its end: a log has room there, and what happens to that harms nobody."""
    return len(path.read_bytes().rstrip(b"\0"))
