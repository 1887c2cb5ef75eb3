"""Waits for Celery results by watching their keys."""

from __future__ import annotations

import os
import time
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from celery import states
from celery.backends.asynchronous import BaseResultConsumer, greenletDrainer
from celery.result import ResultSet

from tq import BrokerUnavailable
from tq.client.transport.sync_stream import Watch

WATCHED_MAX = 20_000
"""Keys watched at a time by one backend. The rest of a larger group follows as results arrive."""
WATCH_SECONDS = 5.0
"""Timeout of one try to start watching. The caller's timeout decides how many tries there are."""
CHECK_SECONDS = 0.9
"""How often a waiting caller looks for tasks that tq has ended. Just under Celery's one-second poll."""
CHECKED_MAX = 10
"""Tasks checked each time, in turn. It keeps a large group well below the default request rate limit."""


class ResultConsumer(BaseResultConsumer):  # type: ignore[misc]
    """A watch starts with the current value, so a key is watched only once someone waits for it."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._watch: Watch | None = None
        self._pid = os.getpid()
        self._unwatched: OrderedDict[str, None] = OrderedDict()
        self._unchecked: set[str] = set()
        self._check_at_s = time.monotonic() + CHECK_SECONDS

    def start(self, initial_task_id: str, **_: Any) -> None:
        self.consume_from(initial_task_id)

    def stop(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None and self._pid == os.getpid():
            watch.close()

    def consume_from(self, task_id: str) -> None:
        if isinstance(self.drainer, greenletDrainer):  # it runs `then` callbacks without anyone waiting
            self._unwatched[self.backend.get_key_for_task(task_id)] = None
            self._watch_more()

    def cancel_for(self, task_id: str) -> None:
        """`AsyncResult.__del__` calls this at any moment, so it must not block or raise."""
        if task_id and self._watch is not None and self._pid == os.getpid():
            key = self.backend.get_key_for_task(task_id)
            self._unwatched.pop(key, None)
            if key in self._watch.names:
                self._watch.remove(key)

    def on_wait_for_pending(self, result: Any, timeout: float | None = None, **_: Any) -> None:
        for leaf in _leaves(result):
            if not leaf.on_ready.ready:
                self.backend.add_pending_result(leaf, weak=True)
                self._unwatched[self.backend.get_key_for_task(leaf.id)] = None
        watch = self._watch_more()
        if timeout == 0 or result.on_ready.ready:  # Celery will not call `drain_events`
            self._drain(watch, 0)

    def drain_events(self, timeout: float | None = None) -> None:
        watch = self._watch_more()
        self._drain(watch, timeout)
        if time.monotonic() >= self._check_at_s:
            self._report_ended(watch)
            self._check_at_s = time.monotonic() + CHECK_SECONDS

    def _report_ended(self, watch: Watch) -> None:
        """The broker writes no result when it ends a task, so the watch cannot report it."""
        self._unchecked = self._unchecked & watch.names or set(watch.names)
        deadline_s = time.monotonic() + CHECK_SECONDS
        for _ in range(min(CHECKED_MAX, len(self._unchecked))):
            key = self._unchecked.pop()
            task_id = key.removeprefix(self.backend.task_keyprefix)
            if self.backend.endings.find(task_id) is not None:
                with suppress(BrokerUnavailable):  # the next round tries again
                    self._report(watch, key, self.backend.get_task_meta(task_id))  # a stored result wins
            if time.monotonic() >= deadline_s:
                return

    def _report(self, watch: Watch, key: str, meta: dict[str, Any]) -> None:
        if meta["status"] in states.READY_STATES:
            watch.remove(key)
        self.on_state_change(meta, None)

    def _drain(self, watch: Watch, timeout: float | None) -> None:
        with suppress(TimeoutError):
            while True:
                key, _, value = watch.get(timeout)
                timeout = 0
                if value is not None and key in watch.names:
                    self._report(watch, key, self.backend.decode_result(value))

    def _watch_more(self) -> Watch:
        if self._watch is None or self._pid != os.getpid():
            self._watch, self._pid = self.backend.client.kv.watch(), os.getpid()
        watch = self._watch
        keys: list[str] = []
        while self._unwatched and len(watch.names) + len(keys) < WATCHED_MAX:
            if (key := self._unwatched.popitem(last=False)[0]) not in watch.names:
                keys.append(key)
        if keys:
            try:
                watch.add(keys, call_timeout=WATCH_SECONDS)
            except BrokerUnavailable:
                self._unwatched.update(dict.fromkeys(keys))
        return watch


def _leaves(result: Any) -> Iterator[Any]:
    if isinstance(result, ResultSet):
        for member in result.results:
            yield from _leaves(member)
    else:
        yield result
