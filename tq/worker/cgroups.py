"""Reads the CPU and memory limits of this process's control group, in cgroup v2 or v1.

A limit may be set on any ancestor, as systemd slices and Kubernetes pods do. Files that are missing or
unreadable mean no limit, so this also works on systems without cgroups.
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tq import host

UNLIMITED_BYTES = 2**60
"""The memory limit that counts as none. cgroups v1 reports no limit as a number close to 2**63."""
_CACHE_KEYS = ("active_file", "inactive_file", "slab_reclaimable")


class Memory(NamedTuple):
    total_bytes: int
    available_bytes: int


class CpuQuota(NamedTuple):
    """The number of cores that a control group may use.

    used_s: the CPU time that the group has used.
    """

    cores: float
    used_s: float


class ControlGroup:
    def __init__(self, root: Path = Path("/")) -> None:
        """Find this process's group. root: the directory that holds `proc` and `sys`."""
        self._mount = root / "sys/fs/cgroup"
        self._vmstat = root / "proc/vmstat"
        self._paths: dict[str, str] = {}
        """The group's path for each controller, or for "" in cgroups v2."""
        with suppress(OSError, ValueError):
            for line in (root / "proc/self/cgroup").read_text().splitlines():
                _, controllers, path = line.split(":", 2)
                self._paths |= dict.fromkeys(controllers.split(","), path.lstrip("/"))

    def memory(self) -> list[Memory]:
        """Return the memory limit and free memory of this group and each above it.

        File cache, active or not, counts as available, since the kernel reclaims it.
        """
        found = []
        for directory in self._ancestors(""):
            for limit_file in ("memory.max", "memory.high"):
                with suppress(OSError, ValueError):
                    limit = int((directory / limit_file).read_text())
                    statistics = _read_statistics(directory / "memory.stat")
                    found.append(_memory_of(limit, directory / "memory.current", statistics, ""))
        for directory in self._ancestors("memory"):
            with suppress(OSError, ValueError):
                statistics = _read_statistics(directory / "memory.stat")
                # This also covers the groups above a container, which it cannot see.
                inherited = statistics.get("hierarchical_memory_limit", UNLIMITED_BYTES)
                limit = min(inherited, int((directory / "memory.limit_in_bytes").read_text()))
                found.append(_memory_of(limit, directory / "memory.usage_in_bytes", statistics, "total_"))
        return [each for each in found if each.total_bytes < UNLIMITED_BYTES]

    def cpu_quota(self) -> CpuQuota | None:
        """Return the lowest CPU quota of this group and those above it, or None."""
        found = []
        for directory in self._ancestors(""):
            with suppress(OSError, ValueError, KeyError):
                quota, period = map(int, (directory / "cpu.max").read_text().split())
                found.append(
                    CpuQuota(quota / period, _read_statistics(directory / "cpu.stat")["usage_usec"] / 1e6)
                )
        for directory in self._ancestors("cpu"):
            with suppress(OSError, ValueError):
                if (quota := int((directory / "cpu.cfs_quota_us").read_text())) > 0:
                    cores = quota / int((directory / "cpu.cfs_period_us").read_text())
                    found.append(CpuQuota(cores, _read_v1_usage_s(directory)))
        return min(found, default=None)

    def count_oom_kills(self) -> int | None:
        """Count the out-of-memory kills in the nearest group that reports them, or else on the machine."""
        paths = [directory / "memory.events" for directory in self._ancestors("")]
        paths += [directory / "memory.oom_control" for directory in self._ancestors("memory")]
        for path in (*paths, self._vmstat):
            with suppress(OSError, ValueError, KeyError):
                return _read_statistics(path)["oom_kill"]
        return None

    def _ancestors(self, controller: str) -> Iterator[Path]:
        """Yield the group's directory and those above it. A container may see its own group as the top."""
        if (path := self._paths.get(controller)) is not None:
            for part in (Path(path), *Path(path).parents):
                yield self._mount / controller / part


def usable_cores(group: ControlGroup | None = None) -> int:
    """Count the cores that this process may run on. A fractional CPU quota is rounded up."""
    cores = host.count_allowed_cores()
    quota = (group or ControlGroup()).cpu_quota()
    return cores if quota is None else min(cores, math.ceil(quota.cores))


def _memory_of(limit: int, usage_file: Path, statistics: dict[str, int], prefix: str) -> Memory:
    """Read a group's memory limit and use.

    Shared memory and tmpfs files are not on the two lists of file pages, so they count as used.

    The slab holds the names of files, even of deleted ones. Only v2 says how much of it can be reclaimed.
    """
    cache = sum(statistics.get(prefix + key, 0) for key in _CACHE_KEYS)
    used = max(0, int(usage_file.read_text()) - cache)
    return Memory(limit, max(0, limit - used))


def _read_statistics(path: Path) -> dict[str, int]:
    return {key: int(value) for key, value in map(str.split, path.read_text().splitlines())}


def _read_v1_usage_s(directory: Path) -> float:
    """Return the group's CPU time under cgroups v1, or 0 if `cpuacct` is not mounted together with `cpu`."""
    try:
        return int((directory / "cpuacct.usage").read_text()) / 1e9
    except OSError:
        return 0.0
