"""Waits for Celery results by watching their keys."""

import os
import time
import weakref
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from celery import states
from celery.backends.asynchronous import BaseResultConsumer, greenletDrainer
from celery.result import ResultSet

from tq import BrokerUnavailable
from tq.client.sync.watches import Watch
from tq.integrations.celery.results.waiters import Waiters

WATCHED_MAX = 20_000
"""Keys watched at a time by one backend. The rest of a larger group follows as results arrive."""
WATCH_SECONDS = 5.0
"""Timeout of one try to start watching. The caller's timeout decides how many tries there are."""
CHECK_SECONDS = 0.9
"""How often a waiting caller looks for tasks that tq has ended. Just under Celery's one-second poll."""
CHECKED_MAX = 10
"""How many awaited tasks are looked up in the broker per check, in turn.

It keeps a large group well below the default request rate limit.
"""


class ResultConsumer(BaseResultConsumer):  # type: ignore[misc]
    """Gives a task's result to every object that waits for it.

    A watch starts with the current value, so a key is watched only once someone waits for it. Threads or
    greenlets may share a consumer, and any call of the client may switch between them. So whatever takes a
    key out of the watch then looks for its waiters, and a new waiter registers before it looks at the watch.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._watches: dict[int, Watch] = {}
        """The watch of each process, by its id, so that a forked process opens its own."""
        # Celery makes a consumer for each thread and never stops it, and the shared client keeps its watch.
        weakref.finalize(self, _close_own, self._watches).atexit = False
        self._waiters = Waiters()
        self._unwatched: OrderedDict[str, None] = OrderedDict()
        self._unchecked: set[str] = set()
        self._check_at_s = time.monotonic() + CHECK_SECONDS

    def start(self, initial_task_id: str, **_: Any) -> None:
        self.consume_from(initial_task_id)

    def stop(self) -> None:
        _close_own(self._watches)

    def add_waiter(self, result: Any) -> None:
        if not result.on_ready.ready:
            self._waiters.add(self.backend.get_key_for_task(result.id), result)

    def remove_waiter(self, result: Any) -> None:
        if result.id:
            self._waiters.discard(self.backend.get_key_for_task(result.id), result)

    def consume_from(self, task_id: str) -> None:
        if isinstance(self.drainer, greenletDrainer):  # it runs `then` callbacks without anyone waiting
            self._unwatched[self.backend.get_key_for_task(task_id)] = None
            self._watch_more(self._open_watch())

    def cancel_for(self, task_id: str) -> None:
        """Stop watching a task.

        `AsyncResult.__del__` calls this at any moment, so it must not block or raise.
        """
        if task_id and not self._waiters.of(key := self.backend.get_key_for_task(task_id)):
            self._unwatch(key)
            self._keep_if_awaited(key)

    def on_wait_for_pending(self, result: Any, timeout: float | None = None, **_: Any) -> None:
        for leaf in _leaves(result):
            if not leaf.on_ready.ready:
                self.backend.add_pending_result(leaf, weak=True)
                self._keep_if_awaited(self.backend.get_key_for_task(leaf.id))
        _complete_groups(result)
        watch = self._open_watch()
        self._watch_more(watch)
        if timeout == 0 or result.on_ready.ready:  # Celery will not call `drain_events`
            self._drain(watch, 0)

    def drain_events(self, timeout: float | None = None) -> None:
        """Wait for results.

        An error would end Celery's greenlet for good, so an outage only delays the results.
        """
        try:
            watch = self._open_watch()
        except BrokerUnavailable:
            return
        self._watch_more(watch)
        self._drain(watch, timeout)
        if time.monotonic() >= self._check_at_s:
            self._check_at_s = time.monotonic() + CHECK_SECONDS  # so that only one waiter checks
            self._report_ended(watch)
            self._check_at_s = time.monotonic() + CHECK_SECONDS

    def _report_ended(self, watch: Watch) -> None:
        """Report the tasks that the broker has ended.

        The broker writes no result when it ends a task, so the watch cannot report it.
        """
        self._unchecked = unchecked = self._unchecked & watch.names or set(watch.names)
        deadline_s = time.monotonic() + CHECK_SECONDS
        for _ in range(min(CHECKED_MAX, len(unchecked))):
            key = unchecked.pop()
            task_id = key.removeprefix(self.backend.task_keyprefix)
            if self.backend.endings.find(task_id) is not None:
                with suppress(BrokerUnavailable):  # the next round tries again
                    self._report(key, self.backend.get_task_meta(task_id))  # a stored result wins
            if time.monotonic() >= deadline_s:
                return

    def _report(self, key: str, meta: dict[str, Any]) -> None:
        if meta["status"] not in states.READY_STATES:
            self.on_state_change(meta, None)
            return
        self._unwatch(key)
        try:
            self.on_state_change(meta, None)
            for result in self._waiters.of(key):
                if not result.on_ready.ready:  # another's callback may have read it
                    result._maybe_set_cache(meta)
        finally:  # a callback may raise
            self._waiters.discard(key)
            self._keep_if_awaited(key)

    def _drain(self, watch: Watch, timeout: float | None) -> None:
        while self._watches.get(os.getpid()) is watch:  # a fork copies a greenlet that is in this loop
            try:
                key, _, value = watch.get(timeout)
            except TimeoutError, BrokerUnavailable:  # the latter ends the watch, which is then replaced
                return
            timeout = 0
            if value is not None and key in watch.names:
                self._report(key, self.backend.decode_result(value))

    def _open_watch(self) -> Watch:
        """Return this process's watch. Of those that several waiters open together, all use the first."""
        pid = os.getpid()
        if (watch := self._watches.get(pid)) is not None:
            if not watch.is_closed:
                return watch
            self._watches.pop(pid, None)
            self._unwatched.update(dict.fromkeys(self._waiters.awaited_keys()))
        opened = self.backend.client.kv.watch()
        if (watch := self._watches.setdefault(pid, opened)) is not opened:
            opened.close()
        return watch

    def _watch_more(self, watch: Watch) -> None:
        keys: list[str] = []
        with suppress(KeyError):  # another thread took the last one
            while self._unwatched and len(watch.names) + len(keys) < WATCHED_MAX:
                if (key := self._unwatched.popitem(last=False)[0]) not in watch.names:
                    keys.append(key)
        if not keys:
            return
        try:
            watch.add(keys, call_timeout=WATCH_SECONDS)
        except BaseException as error:  # if this greenlet is killed, others still wait for these keys
            for key in keys:
                self._keep_if_awaited(key)
            if not isinstance(error, BrokerUnavailable):
                raise

    def _unwatch(self, key: str) -> None:
        self._unwatched.pop(key, None)
        if (watch := self._watches.get(os.getpid())) is not None and key in watch.names:
            watch.remove(key)

    def _keep_if_awaited(self, key: str) -> None:
        if self._waiters.of(key):
            self._unwatched[key] = None


def _close_own(watches: dict[int, Watch]) -> None:
    if (watch := watches.get(os.getpid())) is not None:
        watch.close()


def _leaves(result: Any) -> Iterator[Any]:
    if isinstance(result, ResultSet):
        for member in result.results:
            yield from _leaves(member)
    else:
        yield result


def _complete_groups(result: Any) -> None:
    """Mark the finished groups as ready.

    A group never becomes ready if its last member did so while Celery was still constructing the group.

    That is common under gevent, where each member's current value arrives as soon as it is registered.
    """
    if isinstance(result, ResultSet) and result.results:
        for member in result.results:
            _complete_groups(member)
        if not result.on_ready.ready and all(member.on_ready.ready for member in result.results):
            result.on_ready()
