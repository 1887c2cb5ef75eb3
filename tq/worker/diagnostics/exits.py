"""Finds out and describes how a process ended. The lease keeper imports it at start, so it imports little."""

import signal
from collections import deque
from collections.abc import Callable

from tq.worker.cgroups import ControlGroup

SAMPLES_KEPT = 10
"""How many recent samples of the kernel's count of out-of-memory kills are kept.

An out-of-memory kill is counted before its victim has exited, so the latest sample may include it.
"""


class OomWatch:
    """Tells whether the kernel has lately killed a process of this control group for lack of memory."""

    def __init__(self, count_kills: Callable[[], int | None] | None = None) -> None:
        self._count_kills = count_kills or ControlGroup().count_oom_kills
        self._samples: deque[int | None] = deque(maxlen=SAMPLES_KEPT)
        self.sample()

    def sample(self) -> None:
        """Read the kernel's count of kills.

        Call about once a second, so an old kill is not taken for a new one.
        """
        self._samples.append(self._count_kills())

    def has_killed(self) -> bool | None:
        """Whether the system has killed a process for lack of memory, or None if it does not say."""
        before, now = self._samples[0], self._count_kills()
        return None if before is None or now is None else now > before


def describe_exit(code: int, oom: OomWatch | None = None) -> str:
    """Describe a process's return code."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        name = "unknown"
    text = f"was killed by signal {-code} ({name})"
    if name != "SIGKILL":
        return text
    if (is_oom := None if oom is None else oom.has_killed()) is None:
        return f"{text}; was it out of memory?"
    return f"{text}: out of memory" if is_oom else f"{text}, and not by the kernel's OOM killer"
