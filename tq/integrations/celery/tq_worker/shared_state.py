"""Keeps Celery's worker state the same in the main process, which receives commands, and in its children.

A message is a JSON array. Children send `started`, `event` and `revoked`; the main process sends `settings`
and `revoked`.
"""

import logging
import os
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from celery.worker import state
from kombu.utils import json

from tq import PayloadTooLarge
from tq.integrations.celery.tq_worker.node import Node
from tq.worker.framework import Delivery, HeldTask, WorkerLink

IDS_PER_MESSAGE = 1_000
ID_CHARS_MAX = 300
"""The longest revoked id that is sent, so that a message always fits."""
_LIMITS = ("rate_limit", "soft_time_limit", "time_limit")

log = logging.getLogger("tq.celery")


class SharedState:
    link: WorkerLink

    def __init__(self, node: Node, *, is_child: bool) -> None:
        self._node = node
        self._is_child = is_child
        self._starts: dict[int, tuple[str, float]] = {}
        """The lease and the start time of each child's latest task, by the child's pid."""
        self._first_limits = self._limits()
        self._changed_tasks: set[str] = set()
        self._settings = b""
        """The last `settings` message that was sent to the children."""

    def on_message(self, message: bytes) -> None:
        match json.loads(message):
            case ["started", pid, lease, name, time_start]:
                self._starts[pid] = lease, time_start
                state.total_count[name] += 1
                state.all_total_count[0] += 1
            case ["event", kind, fields]:
                self._node.event_dispatcher.send(kind, **fields)
            case ["revoked", celery_ids]:
                state.revoked.update(celery_ids)
            case ["settings", groups, stamps, limits]:
                self._node.event_dispatcher.groups = set(groups)
                state.revoked_stamps.update(stamps)
                for name in limits.keys() & self._node.app.tasks.keys():
                    for limit, value in zip(_LIMITS, limits[name], strict=True):
                        setattr(self._node.app.tasks[name], limit, value)

    def share_revoked(self, celery_ids: Iterable[object]) -> None:
        for message in _revoked_messages(celery_ids):
            self.link.send(message)

    # In a child

    def share_start(self, delivery: Delivery, request: Any) -> None:
        if self._is_child:
            self.link.send(_pack("started", os.getpid(), _lease(delivery), request.name, request.time_start))

    def share_event(self, kind: str, fields: dict[str, Any]) -> None:
        try:
            self.link.send(_pack("event", kind, fields))
        except (PayloadTooLarge, TypeError, ValueError) as error:
            log.warning("the event %s is dropped: %r", kind, error)

    # In the main process

    def share_settings(self) -> None:
        """Send the children whatever commands have changed. Raises PayloadTooLarge."""
        limits = self._limits()
        self._changed_tasks |= {name for name in limits if limits[name] != self._first_limits.get(name)}
        changed = {name: limits[name] for name in sorted(self._changed_tasks & limits.keys())}
        message = _pack("settings", sorted(self._node.event_dispatcher.groups), state.revoked_stamps, changed)
        if message != self._settings:
            previous, self._settings = self._settings, message  # first, or a new child could miss it
            try:
                self.link.send(message)
            except PayloadTooLarge:
                self._settings = previous
                raise

    def initial_messages(self) -> list[bytes]:
        return [*filter(None, [self._settings]), *_revoked_messages(state.revoked)]

    def time_start(self, task: HeldTask) -> float | None:
        """Return when a child began to run the task, if one has."""
        lease, time_start = self._starts.get(task.pid, ("", None))
        return time_start if lease == _lease(task.delivery) else None

    def forget_exited_children(self) -> None:
        known = set(self._starts)
        for pid in (
            known - {task.pid for task in self._node.worker.tasks()} - set(self._node.worker.child_pids)
        ):
            del self._starts[pid]

    def _limits(self) -> dict[str, list[Any]]:
        tasks = dict(self._node.app.tasks)
        return {name: [getattr(task, limit) for limit in _LIMITS] for name, task in tasks.items()}


def _revoked_messages(celery_ids: Iterable[object]) -> Iterator[bytes]:
    sendable = (each for each in celery_ids if isinstance(each, str) and len(each) <= ID_CHARS_MAX)
    while chunk := list(islice(sendable, IDS_PER_MESSAGE)):
        yield _pack("revoked", chunk)


def _lease(delivery: Delivery) -> str:
    return f"{delivery.task_id.hex()}:{delivery.token}"


def _pack(*fields: object) -> bytes:
    text: str = json.dumps(fields)
    return text.encode()
