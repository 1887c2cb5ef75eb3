"""Finds out and describes how a process ended. The lease keeper imports it at start, so it imports little."""

from __future__ import annotations

import os
import signal
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from tq.worker.concurrency.cgroups import ControlGroup

SAMPLES_KEPT = 10
"""An out-of-memory kill is counted before its victim has exited, so the latest sample may include it."""

_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040FF0B, 1 << 3
_PIDFD_INFO = struct.Struct("Q52xi")
"""The mask and the exit status in Linux's `struct pidfd_info`."""
_STATE, _EXIT_STATUS = 0, 49
"""Positions in /proc/PID/stat, after the command."""


class OomWatch:
    """Tells whether the kernel has lately killed a process of this control group for lack of memory."""

    def __init__(self, count_kills: Callable[[], int | None] | None = None) -> None:
        self._count_kills = count_kills or ControlGroup().count_oom_kills
        self._samples: deque[int | None] = deque(maxlen=SAMPLES_KEPT)
        self.sample()

    def sample(self) -> None:
        """Call about once a second, so that an old kill is not taken for a new one."""
        self._samples.append(self._count_kills())

    def has_killed(self) -> bool | None:
        """None means that the system does not say."""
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


def find_return_code(pid: int, pidfd: int | None) -> int | None:
    """Return the code of a dead process that is not the caller's child, if Linux still has it.

    /proc has it until the process is reaped. From Linux 6.15, a pidfd has it afterwards.
    """
    if pidfd is not None:
        import fcntl  # Windows lacks it, and `tq.testing` imports this module

        with suppress(OSError):
            info = fcntl.ioctl(pidfd, _PIDFD_GET_INFO, _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0))
            mask, status = _PIDFD_INFO.unpack(info)
            if mask & _PIDFD_INFO_EXIT:
                return os.waitstatus_to_exitcode(status)
    with suppress(OSError, IndexError, ValueError), open(f"/proc/{pid}/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
        if fields[_STATE] == b"Z":
            return os.waitstatus_to_exitcode(int(fields[_EXIT_STATUS]))
    return None
