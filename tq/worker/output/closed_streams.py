"""Keeps a stopping process from failing on a standard stream that nothing reads any more."""

import os
from contextlib import suppress

from tq import host


def discard_closed_streams() -> None:
    """Point stdout and stderr at the null device if their terminal has closed or their reader has exited.

    Whatever stops a worker often does that too, and every later write would raise EIO or EPIPE in a task.
    """
    for descriptor in host.broken_outputs((1, 2)):
        with suppress(OSError), open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), descriptor)
