"""Celery's events under `tq-worker`. The main process publishes them all, so they share one pid and clock."""

import logging
import queue
import threading
import time
from collections.abc import Callable
from typing import Any

EVENTS_MAX = 10_000
"""The most Celery events that wait to be published. Further ones are dropped."""
FLUSH_SECONDS = 2.0
"""How long a stopping worker waits for its events to be published."""
WARNING_SECONDS = 60.0

_Event = tuple[str, dict[str, Any]]

log = logging.getLogger("tq.celery")


class Events:
    """Stands in for Celery's dispatcher. It passes the events of the enabled groups to `sink`."""

    enabled = True
    sink: Callable[[str, dict[str, Any]], None]

    def __init__(self, hostname: str, *, has_task_events: bool) -> None:
        self.hostname = hostname
        self.groups = {"worker", "task"} if has_task_events else {"worker"}

    def send(self, type: str, **fields: Any) -> None:
        if type.partition("-")[0] in self.groups:
            self.sink(type, {"timestamp": time.time(), **fields})


class EventPublisher:
    """Publishes from a thread of its own, in batches like `celery worker`."""

    def __init__(self, app: Any, hostname: str) -> None:
        self._app = app
        self._hostname = hostname
        self._waiting: queue.SimpleQueue[_Event | None] = queue.SimpleQueue()
        self._warn_at_s = 0.0
        self._thread = threading.Thread(target=self._run, name="tq-celery-events", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def add(self, kind: str, fields: dict[str, Any]) -> None:
        """Queue an event. Never blocks."""
        if self._waiting.qsize() < EVENTS_MAX:
            self._waiting.put((kind, fields))
        else:
            self._warn(f"{EVENTS_MAX:,} are waiting for the broker")

    def stop(self) -> None:
        self._waiting.put(None)
        self._thread.join(FLUSH_SECONDS)

    def _run(self) -> None:
        while (event := self._waiting.get()) is not None:
            try:
                with self._app.connection_for_write() as connection:
                    self._publish(connection, event)
                return
            except Exception as error:  # noqa: BLE001  tasks go on without events
                self._warn(repr(error))

    def _publish(self, connection: Any, event: _Event | None) -> None:
        """Publish until `stop`. After an error the dispatcher is discarded, with the batch that it holds."""
        dispatcher = self._app.events.Dispatcher(
            connection, hostname=self._hostname, buffer_while_offline=False, buffer_group=["task"]
        )
        while event is not None:
            kind, fields = event
            dispatcher.send(kind, **fields)
            if self._waiting.empty():
                dispatcher.flush()
            event = self._waiting.get()
        dispatcher.flush()

    def _warn(self, reason: str) -> None:
        if time.monotonic() >= self._warn_at_s:
            self._warn_at_s = time.monotonic() + WARNING_SECONDS
            log.warning("events are being dropped: %s", reason)
