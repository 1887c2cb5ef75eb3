"""The argument and the task bodies that every system runs."""

from __future__ import annotations

import time

PAYLOAD = "x" * 200
IO_S = 0.010
CPU_S = 0.001
WORKLOADS = {"noop": "no-op", "io": "10 ms of I/O", "cpu": "1 ms of CPU"}
"""task name -> title"""


def block_on_io() -> None:
    time.sleep(IO_S)


def burn_cpu() -> None:
    """Spin on the thread's CPU clock, so that time spent preempted does not count as work."""
    deadline = time.thread_time() + CPU_S
    while time.thread_time() < deadline:
        pass
