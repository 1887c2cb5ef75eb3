"""Celery's remote control and events under `tq-worker`.

Every process listens, because a command may concern a task in any child. Only the main process replies.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from celery.worker import control, state
from kombu.utils.functional import maybe_list

from tq import TaskNotFound, ids
from tq.integrations.celery.messages import envelope as envelopes
from tq.integrations.celery.tq_worker.runner import Runner
from tq.messages import ListTasks, TaskPage, WorkerView
from tq.task import IN_PROGRESS

HEARTBEAT_SECONDS = 2.0
POLL_SECONDS = 0.25
"""How long a stop may go unnoticed."""
RECONNECT_SECONDS = 2.0
ACTIVE_MAX = 1_000
"""Tasks listed by `inspect active`."""

_CHILD_COMMANDS = ("enable_events", "disable_events")
_CELERY_COMMANDS = ("ping", "clock", "conf", "report", "registered", "revoked", "heartbeat", *_CHILD_COMMANDS)
"""Celery's handlers for these work unchanged."""

log = logging.getLogger("tq.celery")


class RemoteControl:
    def __init__(self, runner: Runner, queues: list[Any], *, is_child: bool) -> None:
        self._runner = runner
        self._app = runner.info.app
        self._queues = queues
        self._is_child = is_child
        self._started_s = time.monotonic()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._on_ready: Callable[[], None] | None = None
        self._connection = self._app.connection_for_read()
        conf = self._app.conf
        runner.events = self._app.events.Dispatcher(
            self._app.connection_for_write(),
            hostname=runner.info.hostname,
            groups=["worker", "task"] if conf.worker_send_task_events else ["worker"],
        )

    def start(self, on_ready: Callable[[], None]) -> None:
        """`on_ready` is called once, in the background, when the broker has been reached."""
        self._on_ready = on_ready
        self._thread = threading.Thread(target=self._run, name="tq-celery-control", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread is not None and not self._is_child:
            self._thread.join(4 * POLL_SECONDS)

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                with self._connection.clone() as connection:
                    self._serve(connection)
            except Exception as error:  # noqa: BLE001  tasks go on without remote control
                log.warning("remote control is unavailable: %r", error)
                self._stopping.wait(RECONNECT_SECONDS)

    def _serve(self, connection: Any) -> None:
        channel = connection.channel()
        if not self._is_child:
            for queue in self._queues:
                queue(channel).declare()
        if self._app.conf.worker_enable_remote_control:
            self._listen(channel)
        on_ready, self._on_ready = self._on_ready, None
        if on_ready is not None:
            on_ready()
        self._announce("worker-online")
        beat_at = time.monotonic() + HEARTBEAT_SECONDS
        while not self._stopping.is_set():
            with suppress(TimeoutError):
                connection.drain_events(timeout=POLL_SECONDS)
            if time.monotonic() >= beat_at:
                beat_at = time.monotonic() + HEARTBEAT_SECONDS
                self._announce("worker-heartbeat")
        self._announce("worker-offline")

    def _listen(self, channel: Any) -> None:
        info = self._runner.info
        consumer = SimpleNamespace(event_dispatcher=self._runner.events)
        context = SimpleNamespace(app=self._app, hostname=info.hostname, consumer=consumer, tset=set)
        handlers = self._child_handlers() if self._is_child else self._handlers()
        node = self._app.control.mailbox.Node(info.hostname, context, channel, handlers)

        def on_message(body: dict[str, Any], message: Any) -> None:
            if not self._is_child:
                node.handle_message(body, message)
            elif body.get("method") in handlers:
                node.handle_message({**body, "reply_to": None}, message)

        node.listen(callback=on_message)

    def _announce(self, kind: str) -> None:
        if not self._is_child:
            self._runner.events.send(
                kind, freq=HEARTBEAT_SECONDS, loadavg=os.getloadavg(), **state.SOFTWARE_INFO
            )

    # Commands

    def _child_handlers(self) -> dict[str, Any]:
        handlers = {name: control.Panel.data[name] for name in _CHILD_COMMANDS}
        return handlers | {"revoke": self._revoke, "terminate": self._terminate}

    def _handlers(self) -> dict[str, Any]:
        """Celery's commands need its consumer unless they are listed here. The application's are kept."""
        handlers = {
            name: handler if handler.__module__ != control.__name__ or name in _CELERY_COMMANDS else _refuse
            for name, handler in control.Panel.data.items()
        }
        return handlers | {
            "revoke": self._revoke,
            "terminate": self._terminate,
            "shutdown": lambda *_, **__: os.kill(os.getpid(), signal.SIGTERM),
            "stats": self._stats,
            "active": self._active,
            "active_queues": self._active_queues,
            "reserved": lambda *_, **__: [],
            "scheduled": lambda *_, **__: [],
        }

    def _revoke(
        self, context: Any, task_id: Any, terminate: bool = False, signal: str | None = None, **_: Any
    ) -> Any:
        celery_ids = set(maybe_list(task_id) or ())
        state.revoked.update(celery_ids)
        if terminate:
            self._runner.terminate(celery_ids, signal)
        return None if self._is_child else control.revoke(context, list(celery_ids))

    def _terminate(self, context: Any, signal: str, task_id: Any, **_: Any) -> Any:
        return self._revoke(context, task_id, terminate=True, signal=signal)

    def _stats(self, _context: Any, **_: Any) -> dict[str, Any]:
        return {
            "pid": os.getpid(),
            "uptime": round(time.monotonic() - self._started_s),
            "clock": str(self._app.clock),
            "total": {},
            "pool": {"implementation": "tq-worker", "max-concurrency": self._view().capacity},
        }

    def _active_queues(self, _context: Any, **_: Any) -> list[dict[str, Any]]:
        served = self._view().queues
        return [dict(queue.as_dict(recurse=True)) for queue in self._queues if queue.name in served]

    def _active(self, _context: Any, **_: Any) -> list[dict[str, Any]]:
        """The broker knows what the children are running."""
        client = self._runner.client()
        page = client.call(ListTasks(IN_PROGRESS, limit=ACTIVE_MAX, worker_id=self._view().worker_id))
        assert isinstance(page, TaskPage)
        active = []
        for task in page.tasks:
            with suppress(TaskNotFound):
                payload = client.get_task(ids.to_text(task.task_id), with_payload=True).payload
                headers = envelopes.decode(payload or b"").headers
                active.append(
                    {
                        "id": headers.get("id"),
                        "name": task.task_type,
                        "type": task.task_type,
                        "args": headers.get("argsrepr"),
                        "kwargs": headers.get("kwargsrepr"),
                        "hostname": self._runner.info.hostname,
                        "time_start": task.started_ms / 1000,
                    }
                )
        return active

    def _view(self) -> WorkerView:
        own = (socket.gethostname(), os.getpid())
        for worker in self._runner.client().workers():
            if (worker.host, worker.pid) == own:
                return worker
        raise LookupError("this worker has not registered yet")


def _refuse(*_: Any, **__: Any) -> dict[str, str]:
    return {"error": "tq-worker does not support this command"}
