"""Measures what a program holds, together with its child processes."""

import os
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.soak.growth import DESCRIPTORS, DISK, MEMORY, THREADS


def measure(pid: int, directory: Path) -> dict[str, float]:
    """Return each measure, or nothing if the program has exited. directory: where it keeps its files."""
    try:
        root = psutil.Process(pid)
        if root.status() == psutil.STATUS_ZOMBIE:
            return {}
        processes = [root, *root.children(recursive=True)]
    except psutil.NoSuchProcess:
        return {}
    totals = {MEMORY: 0.0, DESCRIPTORS: 0.0, THREADS: 0.0, DISK: _disk_mb(directory)}
    for process in processes:
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # it is exiting
            totals[MEMORY] += process.memory_info().rss / 1e6
            totals[DESCRIPTORS] += process.num_fds()
            totals[THREADS] += process.num_threads()
    return totals


def _disk_mb(directory: Path) -> float:
    total = 0
    for parent, _, names in os.walk(directory):  # unlike `rglob`, it skips a directory that has gone
        for name in names:
            with suppress(FileNotFoundError):  # deleted by a compaction
                total += Path(parent, name).stat().st_blocks * 512
    return total / 1e6
