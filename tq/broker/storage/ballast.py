"""Files that hold disk space, so that a node whose disk another program fills can still start and purge.

There are two. A running node gives up one, and keeps the other for a start, since the other program may take
the freed space too.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from contextlib import suppress
from pathlib import Path

from tq.telemetry.logs import get_logger

NAMES = ("ballast-1", "ballast-2")
FILE_BYTES_MAX = 256 * 1024**2
"""Covers replaying the logs and one compaction."""
RESERVE_SHARE = 4
"""Each file is a quarter of the disk reserve."""
MARGIN_FILES = 2
"""A file is created only if this many more would fit above the reserve. Logs take back some of the space that
a purge frees, and the node would stay below the reserve with nothing left to purge."""
POLL_S = 1.0
AMPLE_RESERVES = 8
"""With this many times the reserve free, no file is created."""

_log = get_logger("broker")


def release_for_start(directory: Path) -> None:
    """Delete the files if the disk has less free space than they hold. Call before opening the databases."""
    _release(directory, NAMES)


async def maintain(directory: Path, reserve_bytes: int) -> None:
    """Delete one file when the disk is nearly full, and create missing ones. Runs until cancelled."""
    while True:
        await asyncio.to_thread(_adjust, directory, reserve_bytes)
        await asyncio.sleep(POLL_S)


def _adjust(directory: Path, reserve_bytes: int) -> None:
    size = min(reserve_bytes // RESERVE_SHARE, FILE_BYTES_MAX)
    needed_bytes = reserve_bytes + (1 + MARGIN_FILES) * size
    _release(directory, NAMES[1:], share=0.5)
    for path in (directory / name for name in NAMES):
        with suppress(OSError):  # the next write reports a failed disk
            free_bytes = shutil.disk_usage(directory).free
            if needed_bytes < free_bytes < AMPLE_RESERVES * reserve_bytes and not path.exists():
                _allocate(path, size)


def _release(directory: Path, names: tuple[str, ...], share: float = 1.0) -> None:
    with suppress(OSError):
        paths = [path for name in names if (path := directory / name).exists()]
        held_bytes = sum(path.stat().st_size for path in paths)
        if shutil.disk_usage(directory).free < share * held_bytes:
            for path in paths:
                path.unlink()
            _log.warning(
                "ballast_released",
                f"the disk is nearly full, so {held_bytes // 1024**2:,} MiB that were set aside are released;"
                " purge finished tasks or add disk space",
            )


def _allocate(path: Path, size: int) -> None:
    """Does nothing without `posix_fallocate` (macOS)."""
    if hasattr(os, "posix_fallocate"):
        try:
            with path.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, size)
        except OSError:
            path.unlink(missing_ok=True)
