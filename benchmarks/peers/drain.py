"""How long a drain is measured, and how large a backlog it needs."""

from typing import NamedTuple

from benchmarks.peers.systems import CORES, System
from benchmarks.peers.workloads import CPU_S

DRAIN_S = 3.0
BACKLOG_MAX = 100_000
HEADROOM = 1.5
"""The backlog outlasts the window even if a round is this much faster than every earlier one."""


class Drain(NamedTuple):
    """`best_rate` is the trial's highest rate in earlier rounds, if there were any."""

    window_s: float = DRAIN_S
    best_rate: float | None = None

    def fill_s(self, system: System) -> float:
        return system.fill_s * self.window_s / DRAIN_S

    def backlog_max(self, system: System, workload: str) -> int:
        """More tasks than this would only take time to send."""
        rates_max = [BACKLOG_MAX / self.window_s]
        if workload == "cpu":
            rates_max.append(CORES / CPU_S)
        if self.best_rate is not None:
            rates_max.append(self.best_rate * HEADROOM)
        return min(BACKLOG_MAX, system.spare_tasks + int(min(rates_max) * self.window_s))
