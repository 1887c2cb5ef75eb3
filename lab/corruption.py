"""Locates and changes the data in a file, for tests of corruption."""

from pathlib import Path


def data_bytes(path: Path) -> int:
    """The file's length without trailing zeros, which are only preallocated WAL space."""
    return len(path.read_bytes().rstrip(b"\0"))


def largest_table(directory: Path) -> Path:
    """Return the largest table file of a backup, relative to it. The node's store has it under that name."""
    return max(directory.glob("store/*.sst"), key=lambda each: each.stat().st_size).relative_to(directory)


def corrupt_table(path: Path) -> None:
    """Change a byte in the first data block, in place."""
    with path.open("r+b") as file:
        first = file.read(1)[0]
        file.seek(0)
        file.write(bytes([first ^ 1]))
