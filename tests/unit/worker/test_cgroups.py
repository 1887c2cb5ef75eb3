"""Limits of control groups, read from trees of files as the kernel presents them."""

import os

import pytest

from tq.worker.cgroups import ControlGroup, CpuQuota, Memory, usable_cores
from tq.worker.concurrency import resources
from tq.worker.concurrency.resources import Resources

MIB = 1024**2
V2 = {
    "proc/self/cgroup": "0::/pod/worker",
    "sys/fs/cgroup/pod/worker/memory.max": "max",
    "sys/fs/cgroup/pod/worker/cpu.max": "max 100000",
    "sys/fs/cgroup/pod/memory.max": 1000 * MIB,
    "sys/fs/cgroup/pod/memory.current": 400 * MIB,
    "sys/fs/cgroup/pod/memory.stat": f"anon 1\ninactive_file {300 * MIB}",
    "sys/fs/cgroup/pod/cpu.max": "50000 100000",
    "sys/fs/cgroup/pod/cpu.stat": "usage_usec 3000000\nnr_throttled 0",
}
V1_CONTAINER = {
    "proc/self/cgroup": "5:memory:/docker/abc\n3:cpu,cpuacct:/docker/abc\n0::/",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": 1000 * MIB,
    "sys/fs/cgroup/memory/memory.usage_in_bytes": 400 * MIB,
    "sys/fs/cgroup/memory/memory.stat": f"total_inactive_file {300 * MIB}",
    "sys/fs/cgroup/cpu/cpu.cfs_quota_us": 50_000,
    "sys/fs/cgroup/cpu/cpu.cfs_period_us": 100_000,
    "sys/fs/cgroup/cpu/cpuacct.usage": 3 * 10**9,
}
V1_UNLIMITED = V1_CONTAINER | {
    "sys/fs/cgroup/memory/memory.limit_in_bytes": 2**63 - 4096,
    "sys/fs/cgroup/cpu/cpu.cfs_quota_us": -1,
}


def group_of(root, files):
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n")
    return ControlGroup(root)


@pytest.mark.parametrize("files", [V2, V1_CONTAINER], ids=["v2", "v1"])
def test_limits_of_an_ancestor_apply_and_file_cache_is_available(tmp_path, files):
    group = group_of(tmp_path, files)
    assert group.memory() == [Memory(1000 * MIB, 900 * MIB)]
    assert group.cpu_quota() == CpuQuota(0.5, 3.0)
    assert usable_cores(group) == 1


@pytest.mark.parametrize(
    ("files", "statistics", "prefix"),
    [(V2, "sys/fs/cgroup/pod/memory.stat", ""), (V1_CONTAINER, "sys/fs/cgroup/memory/memory.stat", "total_")],
    ids=["v2", "v1"],
)
def test_active_file_cache_is_available_but_shared_memory_is_not(tmp_path, files, statistics, prefix):
    sizes = {"active_file": 250, "inactive_file": 50, "shmem": 60, "file": 360}
    text = "\n".join(f"{prefix}{key} {mib * MIB}" for key, mib in sizes.items())

    assert group_of(tmp_path, files | {statistics: text}).memory() == [Memory(1000 * MIB, 900 * MIB)]


def test_the_cache_of_file_names_is_available_but_the_rest_of_the_slab_is_not(tmp_path):
    sizes = {"slab_reclaimable": 300, "slab_unreclaimable": 40, "slab": 340, "shmem": 60}
    text = "\n".join(f"{key} {mib * MIB}" for key, mib in sizes.items())

    group = group_of(tmp_path, V2 | {"sys/fs/cgroup/pod/memory.stat": text})

    assert group.memory() == [Memory(1000 * MIB, 900 * MIB)]


@pytest.mark.parametrize("own", [V1_UNLIMITED, V1_CONTAINER], ids=["unlimited", "higher"])
def test_v1_limit_of_a_hidden_ancestor_applies(tmp_path, own):
    statistics = f"hierarchical_memory_limit {512 * MIB}\ntotal_inactive_file 0"

    group = group_of(tmp_path, own | {"sys/fs/cgroup/memory/memory.stat": statistics})

    assert group.memory() == [Memory(512 * MIB, 112 * MIB)]


@pytest.mark.parametrize("files", [{}, V1_UNLIMITED, {"proc/self/cgroup": "garbage"}])
@pytest.mark.usefixtures("linux")
def test_without_limits_the_cores_are_those_of_the_affinity(tmp_path, files):
    group = group_of(tmp_path, files)
    assert (group.memory(), group.cpu_quota()) == ([], None)
    assert usable_cores(group) == len(os.sched_getaffinity(0))


@pytest.mark.parametrize(
    ("tasks_mib", "has_room", "is_short"), [(350, True, False), (450, False, False), (870, False, True)]
)
def test_growth_needs_room_for_twice_the_tasks_memory(tmp_path, monkeypatch, tasks_mib, has_room, is_short):
    monkeypatch.setattr(resources, "MEMORY_INTERVAL_S", 0)
    monkeypatch.setattr(resources, "CPU_WINDOW_S_MIN", float("inf"))
    measured = Resources(group_of(tmp_path, V2))
    group_of(tmp_path, {"sys/fs/cgroup/pod/memory.current": (400 + tasks_mib) * MIB})
    assert (measured.has_room_to_grow(), measured.is_memory_short()) == (has_room, is_short)


def test_growth_needs_room_for_twice_a_peak_that_has_passed(tmp_path, monkeypatch):
    monkeypatch.setattr(resources, "CPU_WINDOW_S_MIN", float("inf"))
    measured = Resources(group_of(tmp_path, V2))
    for tasks_mib in (450, 0):
        group_of(tmp_path, {"sys/fs/cgroup/pod/memory.current": (400 + tasks_mib) * MIB})
        measured.measure_memory()
    assert not measured.has_room_to_grow()
