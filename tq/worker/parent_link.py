"""The socket between a worker and its parent, which is a supervisor or an init process.

The parent sends STOP_NOW and, once the worker has died, its return code. The lease keeper shares the worker's
end, and shuts it down when it has reported a crash.
"""

import os
import socket
from contextlib import suppress

from tq import host

LINK_VARIABLE = "_TQ_SUPERVISOR_FD"
STOP_NOW = b"!"
DRAIN = b"?"
"""The parent's message that starts a drain, in place of SIGTERM on Windows."""
CRASH_REPORT_WAIT_S = 10.0
"""How long a parent waits for the lease keeper, which needs time to notice and gives up 5 s later."""


def inherited_link() -> socket.socket | None:
    """Return the link to the supervisor, if there is one, and hide it from processes that tasks start."""
    handle = os.environ.pop(LINK_VARIABLE, None)
    if handle is None:
        return None
    link = host.socket_of(host.descriptor_of(int(handle)))
    link.set_inheritable(False)
    return link


def end_link(link: socket.socket) -> None:
    """Tell the parent that nothing is left to report. Closing would not, if a task has forked."""
    with suppress(OSError):
        link.shutdown(socket.SHUT_WR)
