"""The argument and the task bodies that every system runs."""

import os
import random
import time
from typing import NamedTuple

PAYLOAD = "x" * 200
IO_S = 0.020
CPU_S = 0.002
WORKLOADS = {"io": "20 ms of I/O", "cpu": "2 ms of CPU", "noop": "no work"}
"""task name -> title"""
STARTS_FILE = "starts"
WAITING_TYPES = 10
"""Each system has this many task types that wait for the seconds that they are given."""


class Burst(NamedTuple):
    """Calls that reach an idle worker together.

    waits_s: for each task type, the seconds of each call. is_repeated: the second of two bursts is measured.
    """

    waits_s: list[list[float]]
    is_repeated: bool = False


def _draw_uneven(count: int) -> list[float]:
    rng = random.Random(1)
    return [min(4.0, rng.lognormvariate(-1.2, 1)) for _ in range(count)]


BURSTS = {
    "slow": Burst([[3.0] * 400]),
    "again": Burst([[3.0] * 400], is_repeated=True),
    "uneven": Burst([_draw_uneven(1_000)]),
    "types": Burst([[2.0] * 20] * WAITING_TYPES),
    "few": Burst([[1.0] * 30]),
    "brief": Burst([[0.1] * 1_000]),
    "blocking": Burst([[1.0] * 150]),
}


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
