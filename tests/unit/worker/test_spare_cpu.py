"""Whether a worker has CPU time for more tasks, on a virtual clock and a virtual machine of two cores."""

import subprocess
import sys
from typing import NamedTuple

import psutil
import pytest

from tests.support.waiting import wait_until
from tq.worker.cgroups import ControlGroup, Memory
from tq.worker.concurrency import resources
from tq.worker.concurrency.resources import Resources
from tq.worker.lease_keeper import KEEPER_MODULE

CORES = 2


class CpuTimes(NamedTuple):
    user: float
    idle: float


class Machine:
    """Stands for the `time` and `psutil` modules."""

    def __init__(self):
        self._now_s = self._own_s = self._busy_s = 0.0

    def run(self, seconds, *, own_cores, other_cores):
        self._now_s += seconds
        self._own_s += seconds * own_cores
        self._busy_s += seconds * (own_cores + other_cores)

    def monotonic(self):
        return self._now_s

    def process_time(self):
        return self._own_s

    def cpu_times(self):
        return CpuTimes(self._busy_s, CORES * self._now_s - self._busy_s)


@pytest.mark.parametrize(
    ("own_cores", "other_cores", "has_busy_children", "has_room"),
    [
        pytest.param(1.0, 0.0, False, False, id="CPU-bound threads"),
        pytest.param(0.4, 1.6, False, False, id="CPU-bound threads on a saturated machine"),
        pytest.param(0.02, 1.98, True, False, id="CPU-bound child processes"),
        pytest.param(0.4, 0.5, False, True, id="waiting tasks"),
        pytest.param(0.02, 1.98, False, True, id="waiting tasks on a saturated machine"),
    ],
)
def test_only_tasks_that_wait_get_more_slots(
    tmp_path, monkeypatch, own_cores, other_cores, has_busy_children, has_room
):
    machine = Machine()
    monkeypatch.setattr(resources, "time", machine)
    monkeypatch.setattr(resources, "psutil", machine)
    monkeypatch.setattr(resources, "has_busy_children", lambda _: has_busy_children)
    monkeypatch.setattr(Resources, "_read_memory", lambda _: [Memory(100, 100)])
    measured = Resources(ControlGroup(tmp_path))

    machine.run(0.5, own_cores=own_cores, other_cores=other_cores)

    assert measured.has_room_to_grow() == has_room


@pytest.mark.parametrize(("name", "is_busy"), [("task", True), (KEEPER_MODULE, False)])
def test_the_lease_keeper_is_no_busy_child(monkeypatch, name, is_busy):
    command = [sys.executable, "-S", "-c", "print(flush=True)\nwhile True: pass", name]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            monkeypatch.setattr(psutil.Process, "children", lambda *_, **__: [psutil.Process(child.pid)])
            wait_until(lambda: resources.has_busy_children() == is_busy)
            assert not resources.has_busy_children(2)
        finally:
            child.kill()
