"""Stores published values in the background, for the runs that begin no step or wait soon after a publish."""

import threading
from contextlib import suppress
from itertools import batched
from typing import Protocol

from tq.app.interpreter.shared_locks import new_shared_lock
from tq.app.sending.connection import AppConnection
from tq.app.steps.exchanges import REQUEST_SECONDS
from tq.clock import sleep_interruptibly
from tq.errors import TqError
from tq.messages import Reply, Request

ROUND_SECONDS = 0.15
"""The pause between the background thread's rounds of storing published values.

A value needs at most four rounds, and must be stored within a second.
"""
PIPELINED_REQUESTS_MAX = 100


class PublishingRun(Protocol):
    @property
    def has_work(self) -> bool: ...

    def next_request(self) -> Request | None:
        """Return the request that the background thread should send for this run now, if any."""

    def on_reply(self, sent: Request, reply: Reply | TqError) -> None: ...


_lock = new_shared_lock()
_runs: dict[AppConnection, dict[PublishingRun, None]] = {}
"""The runs that have values to publish, for each connection that has a thread."""
_threads: dict[AppConnection, threading.Thread] = {}


def watch(connection: AppConnection, run: PublishingRun) -> None:
    """Have the background thread store a run's published values, until the run has none left."""
    with _lock:
        if connection not in _threads or not _threads[connection].is_alive():
            _threads[connection] = threading.Thread(
                target=_serve, args=(connection,), name="tq-publish", daemon=True
            )
            _threads[connection].start()
        _runs.setdefault(connection, {})[run] = None


def _serve(connection: AppConnection) -> None:
    while runs := _next_round(connection):
        due = [(run, request) for run in runs if (request := run.next_request()) is not None]
        for part in batched(due, PIPELINED_REQUESTS_MAX):
            _send(connection, dict(part))


def _next_round(connection: AppConnection) -> list[PublishingRun]:
    """Pause, and return the runs that have work. If there are none, the thread must end."""
    sleep_interruptibly(ROUND_SECONDS)
    with _lock:
        if runs := [run for run in _runs.pop(connection, ()) if run.has_work]:
            _runs[connection] = dict.fromkeys(runs)
        else:
            _threads.pop(connection, None)
    return runs


def _send(connection: AppConnection, requests: dict[PublishingRun, Request]) -> None:
    with suppress(TqError):  # the App's client was closed meanwhile
        replies = connection.client.published._try_send(list(requests.values()), REQUEST_SECONDS)
        for (run, request), reply in zip(requests.items(), replies, strict=True):
            run.on_reply(request, reply)
