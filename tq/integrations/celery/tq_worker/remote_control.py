"""Celery's remote control and heartbeats, in the main process of `tq-worker`.

Celery's own handlers produce the replies, so these have the shape of the installed version.
"""

import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

from celery import signals
from celery.utils.collections import AttributeDict
from celery.utils.sysinfo import load_average
from celery.worker import control, state
from kombu.utils.functional import maybe_list

from tq.integrations.celery.tq_worker.held_requests import HeldRequests
from tq.integrations.celery.tq_worker.node import Node
from tq.integrations.celery.tq_worker.shared_state import SharedState

HEARTBEAT_SECONDS = 2.0
POLL_SECONDS = 0.25
"""How often the thread that answers remote control commands checks whether it must stop."""
RECONNECT_SECONDS = 2.0

# Celery's commands, by the name of their handler. Any other one needs Celery's pool or consumer.
_PLAIN_COMMANDS = frozenset(
    {"active_queues", "clock", "conf", "heartbeat", "hello", "memdump", "memsample", "objgraph"}
    | {"ping", "registered", "report", "revoked", "shutdown", "stats"}
)
_SETTING_COMMANDS = frozenset({"disable_events", "enable_events", "rate_limit", "time_limit"})
_REQUEST_COMMANDS = frozenset(
    {"active", "query_task", "reserved", "revoke", "revoke_by_stamped_headers", "terminate"}
)

log = logging.getLogger("tq.celery")


class _Heart(NamedTuple):
    """The sender of `heartbeat_sent`."""

    eventer: Any
    interval: float = HEARTBEAT_SECONDS


class RemoteControl:
    def __init__(self, node: Node, shared: SharedState, requests: HeldRequests) -> None:
        self._node = node
        self._shared = shared
        self._requests = requests
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._is_ready = False
        self._heart = _Heart(node.event_dispatcher)

    def start(self) -> None:
        """Begin to answer remote control commands.

        Sends `worker_ready` in the background, once the broker has been reached.
        """
        self._thread = threading.Thread(target=self._run, name="tq-celery-control", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread is not None:
            self._thread.join(4 * POLL_SECONDS)
        if self._is_ready:
            self._announce("worker-offline")

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                with self._node.app.connection_for_read() as connection:
                    self._serve(connection)
            except Exception as error:  # noqa: BLE001  tasks go on without remote control
                log.warning("remote control is unavailable: %r", error)
                self._stopping.wait(RECONNECT_SECONDS)

    def _serve(self, connection: Any) -> None:
        channel = connection.channel()
        for queue in self._node.task_consumer.queues:
            queue(channel).declare()
        if self._node.app.conf.worker_enable_remote_control:
            self._listen(channel)
        self._announce("worker-online")
        if not self._is_ready:
            self._is_ready = True
            signals.worker_ready.send(sender=self._node)
        beat_at = time.monotonic() + HEARTBEAT_SECONDS
        while not self._stopping.is_set():
            with suppress(TimeoutError):
                connection.drain_events(timeout=POLL_SECONDS)
            if time.monotonic() >= beat_at:
                beat_at = time.monotonic() + HEARTBEAT_SECONDS
                self._shared.forget_exited_children()
                self._announce("worker-heartbeat")

    def _announce(self, kind: str) -> None:
        signals.heartbeat_sent.send(sender=self._heart)
        self._node.event_dispatcher.send(
            kind,
            freq=HEARTBEAT_SECONDS,
            active=self._requests.count_active(),
            processed=state.all_total_count[0],
            loadavg=load_average(),
            **state.SOFTWARE_INFO,
        )

    def _listen(self, channel: Any) -> None:
        app, hostname = self._node.app, self._node.hostname
        context = AttributeDict(app=app, hostname=hostname, consumer=self._node, tset=set)
        mailbox_node = app.control.mailbox.Node(hostname, context, channel)

        def on_message(body: dict[str, Any], message: Any) -> None:
            app.clock.forward()
            # Looked up now, because a command may be registered or replaced at any time.
            mailbox_node.handlers = {
                name: partial(self._call, each) for name, each in control.Panel.data.items()
            }
            try:
                mailbox_node.handle_message(body, message)
            except SystemExit:  # how a command shuts the worker down
                os.kill(os.getpid(), signal.SIGTERM)

        mailbox_node.listen(callback=on_message)

    def _call(self, handler: Callable[..., Any], context: Any, /, **arguments: Any) -> Any:
        name = handler.__name__ if handler.__module__ == control.__name__ else None
        if name == "scheduled":
            return []  # the broker holds tasks until their ETA
        if name in ("revoke", "terminate", "hello"):
            celery_ids = list(maybe_list(arguments.get("task_id") or arguments.get("revoked")) or ())
            state.revoked.update(celery_ids)
            self._shared.share_revoked(celery_ids)
        if name in _PLAIN_COMMANDS:
            return handler(context, **arguments)
        if name is not None and name not in _SETTING_COMMANDS | _REQUEST_COMMANDS:
            return control.nok(f"tq-worker does not support {name}")
        with nullcontext() if name in _SETTING_COMMANDS else self._requests.listed():
            reply = handler(context, **arguments)
        self._shared.share_settings()
        return reply
