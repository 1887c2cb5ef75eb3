"""Whether the disk has room for a snapshot, and how long a node without it is not offered another."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

from tq.logs import get_logger

_log = get_logger("raft")

SPARE_BYTES = 128 * 1024**2
"""Stays free: the log and the store of a node go on growing while it receives, by about as much."""
BACKOFF_NS = 300 * 1_000_000_000
"""After each refusal the leader makes another snapshot, which reads its whole store; meanwhile it keeps its log."""

FreeBytes = Callable[[Path], int]


def free_bytes_of(directory: Path) -> int:
    return shutil.disk_usage(directory).free


class SnapshotSpace:
    def __init__(self, directory: Path, free_bytes: FreeBytes, elapsed_ns: Callable[[], int]) -> None:
        self._directory = directory
        self._free_bytes = free_bytes
        self._elapsed_ns = elapsed_ns
        self._needed = 0
        """Bytes that were missing room for; 0 = nothing was refused."""
        self._refused_ns = 0

    def suffices(self, size: int) -> bool:
        """Whether so many bytes fit beside the store."""
        return self._free_bytes(self._directory) >= size + SPARE_BYTES

    def refuse(self, index: int, size: int) -> None:
        """Say that the snapshot of entry `index` does not fit, and rest."""
        self._needed, self._refused_ns = size, self._elapsed_ns()
        needed, free = size + SPARE_BYTES, self._free_bytes(self._directory)
        _log.error(
            "snapshot_without_room",
            f"this node is behind and needs the snapshot of entry {index}, for which {needed / 1e6:,.0f} MB must be free "
            f"in {self._directory}, and {free / 1e6:,.0f} MB are: make room; until then it stays as it is",
            index=index,
            needed_bytes=needed,
            free_bytes=free,
        )

    @property
    def is_backing_off(self) -> bool:
        """One was refused a short time ago, and there still is no room for it."""
        if self._needed and (
            self._elapsed_ns() - self._refused_ns >= BACKOFF_NS or self.suffices(self._needed)
        ):
            self._needed = 0
        return self._needed > 0
