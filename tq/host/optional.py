"""Calls on files, processes and clocks that some systems lack. Most exist only on Linux."""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from struct import Struct

_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040FF0B, 1 << 3
_PIDFD_INFO = Struct("Q52xi")
"""The mask and the exit status in Linux's `struct pidfd_info`."""
_STATE, _EXIT_STATUS = 0, 49
"""The positions of two fields in /proc/PID/stat, counted from after the command's name."""
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8

# Files

FULL_FSYNC: int | None = None
"""The `fcntl` command that flushes the drive's write cache on macOS, where `fsync` does not."""
with suppress(ImportError):
    import fcntl

    FULL_FSYNC = getattr(fcntl, "F_FULLFSYNC", None)


def sync_file(descriptor: int, *, data_only: bool = False) -> None:
    """Make a file durable. `data_only` may skip metadata such as timestamps."""
    if sys.platform != "win32" and FULL_FSYNC is not None:
        fcntl.fcntl(descriptor, FULL_FSYNC)
    elif data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


@contextmanager
def private_files() -> Iterator[int]:
    """Create files that only their owner can read, unless the umask already excludes other users.

    Yields the umask in effect. It applies to the whole process and its children.
    """
    given = os.umask(0o077)
    umask = given if given & 0o007 == 0o007 else given | 0o077
    os.umask(umask)
    try:
        yield umask
    finally:
        os.umask(given)


def can_preallocate() -> bool:
    return hasattr(os, "posix_fallocate")


def preallocate(descriptor: int, size: int) -> None:
    """Reserve disk space for a file's first `size` bytes, if the system can. Raises OSError."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size)


def create_anonymous_file(label: str) -> int:
    """Open a file that disappears with its last descriptor, in memory if possible. Raises OSError."""
    if hasattr(os, "memfd_create"):
        with suppress(OSError):
            return int(os.memfd_create(label))
    import tempfile

    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


# This process

CAN_FORK = hasattr(os, "fork")


def at_fork(**hooks: Callable[[], object]) -> None:
    """Register the hooks of `os.register_at_fork`, if processes can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


def count_allowed_cores() -> int:
    return os.process_cpu_count() or 1


def resource_usage(names: Iterable[str]) -> dict[str, float]:
    """Return fields of `getrusage` for this process, which are named without their prefix."""
    if sys.platform == "win32":
        return {}
    import resource

    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {name: getattr(usage, f"ru_{name}") for name in names}


def thread_cpu_clock() -> Callable[[], int] | None:
    """Return a function that reads the calling thread's CPU time in nanoseconds, from any thread.

    The function raises OSError once the thread has exited. Unlike a thread id, a clock id is safe then.
    """
    if sys.platform != "win32" and hasattr(time, "pthread_getcpuclockid"):
        return partial(time.clock_gettime_ns, time.pthread_getcpuclockid(threading.get_ident()))
    return None


def lower_thread_priority(niceness: int) -> None:
    """Set the calling thread's niceness. Only Linux has per-thread priorities."""
    if sys.platform == "linux":
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), niceness)


def limit_heap(buffer_bytes_max: int, spare_bytes_max: int) -> None:
    """Set which buffers glibc maps separately and how much memory it keeps, unless the environment does."""
    if sys.platform != "win32":
        import ctypes

        mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
        if mallopt is not None and "MALLOC_MMAP_THRESHOLD_" not in os.environ:
            mallopt(_M_MMAP_THRESHOLD, buffer_bytes_max)
            mallopt(_M_TRIM_THRESHOLD, spare_bytes_max)
            mallopt(_M_ARENA_MAX, 1)  # otherwise each thread would keep large buffers of its own


def trim_heap() -> None:
    """Make glibc return the free pages inside its heap. By itself it returns only those at the end."""
    _heap_trimmer()()


@cache
def _heap_trimmer() -> Callable[[], object]:
    """Return the C library's function that trims the heap. Cached, since each CDLL leaves a cycle."""
    if sys.platform != "win32":
        import ctypes

        if (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
            return partial(malloc_trim, ctypes.c_size_t(0))
    return lambda: None


def is_subreaper() -> bool:
    """Whether orphaned descendants become children of this process."""
    import ctypes

    answer = ctypes.c_int(0)
    _prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(answer))
    return bool(answer.value)


def become_subreaper() -> None:
    import ctypes

    _prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))


def _prctl(option: int, argument: object) -> None:
    if sys.platform == "linux":
        import ctypes

        unused = ctypes.c_ulong(0)
        ctypes.CDLL(None).prctl(option, argument, unused, unused, unused)


# Other processes


def open_pidfd(pid: int) -> int | None:
    """Return a descriptor that becomes readable when the process exits, if the system gives one."""
    if hasattr(os, "pidfd_open"):
        with suppress(OSError):
            return int(os.pidfd_open(pid))
    return None


def have_children_succeeded(pids: Iterable[int]) -> bool:
    """Whether all have exited with 0, without reaping them. True if that cannot be known."""
    if sys.platform != "win32" and hasattr(os, "waitid"):
        with suppress(ChildProcessError):
            exits = [os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) for pid in pids]
            return all(each is not None and not each.si_status for each in exits)
    return True


def find_return_code(pid: int, pidfd: int | None) -> int | None:
    """Return the code of a dead process that is not the caller's child, if Linux still has it.

    /proc has it until the process is reaped. From Linux 6.15, a pidfd has it afterwards.
    """
    if sys.platform == "linux" and pidfd is not None:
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
