"""Asks what a path is, and raises OSError if the system cannot say.

`Path.exists`, `is_file`, `is_dir`, `glob` and their kin take any failure for absence. Code that deletes or
replaces what is missing would then do so after a passing I/O error.
"""

import os
import stat
from collections.abc import Iterator
from pathlib import Path


def exists(path: str | Path) -> bool:
    return _mode_of(path) != 0


def is_file(path: str | Path) -> bool:
    return stat.S_ISREG(_mode_of(path))


def is_dir(path: str | Path) -> bool:
    return stat.S_ISDIR(_mode_of(path))


def files_under(directory: Path) -> Iterator[Path]:
    """Yield the files at any depth, in the order of their paths. Links to directories are not followed."""
    for path in sorted(directory.iterdir()):
        if stat.S_ISDIR(os.lstat(path).st_mode):
            yield from files_under(path)
        elif is_file(path):
            yield path


def _mode_of(path: str | Path) -> int:
    try:
        return os.stat(path).st_mode
    except FileNotFoundError, NotADirectoryError:
        return 0
