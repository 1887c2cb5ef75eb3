"""Runs a tq worker session for a kombu channel.

It has a native thread, so heartbeats continue while a task blocks the solo pool or gevent's hub. The session
reconnects by itself: if Celery saw the error, it would drop its leases.
"""

import _thread
import os
import sys
from collections.abc import Callable
from contextlib import suppress

from tq.integrations.celery.channels.inbox import Inbox
from tq.worker.session import FLUSH_SECONDS, Session

CLOSE_SECONDS = FLUSH_SECONDS + 5


class SessionThread:
    def __init__(self, session: Session) -> None:
        self._session = session
        self._pid = os.getpid()
        self._ended = Inbox()  # gevent cannot share an Event with a native thread
        _start_native_thread(self._run)

    def close(self) -> None:
        """Stop the session and wait for its last settles."""
        if os.getpid() == self._pid:  # a forked child has no thread
            self._session.stop()
            with suppress(TimeoutError):
                self._ended.run_one(CLOSE_SECONDS)

    def _run(self) -> None:
        try:
            self._session.run()
        finally:
            self._ended.post(lambda: None)


def _start_native_thread(target: Callable[[], None]) -> None:
    """Start a thread of the system.

    In a green thread the event loop would be visible to tasks, and Django would refuse queries.
    """
    start = _thread.start_new_thread
    if monkey := sys.modules.get("gevent.monkey"):
        start = monkey.get_original("_thread", "start_new_thread")
    elif patcher := sys.modules.get("eventlet.patcher"):
        start = patcher.original("_thread").start_new_thread
    start(target, ())
