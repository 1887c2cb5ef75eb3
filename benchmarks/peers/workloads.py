"""The argument and the task bodies that every system runs."""

import os
import time

PAYLOAD = "x" * 200
IO_S = 0.020
CPU_S = 0.002
LONG_WAIT_S = 2.0
WORKLOADS = {"io": "20 ms of I/O", "cpu": "2 ms of CPU", "noop": "no-op"}
"""task name -> title"""
STARTS_FILE = "starts"


def block_on_io() -> None:
    time.sleep(IO_S)


def record_start() -> None:
    """Append the time of the system-wide monotonic clock to a file that the probe reads."""
    now_ns = time.monotonic_ns()
    with open(os.path.join(os.environ["PEERS_DIRECTORY"], STARTS_FILE), "a") as file:
        file.write(f"{now_ns}\n")


def burn_cpu() -> None:
    """Spin on the thread's CPU clock, so that time spent preempted does not count as work."""
    deadline = time.thread_time() + CPU_S
    while time.thread_time() < deadline:
        pass
