"""The blocking watches and subscriptions.

Generated from `tq/client/aio/watches.py` by `scripts/unasync.py`. Do not edit.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import batched
from math import inf
from types import TracebackType
from typing import Any, Protocol, Self

from tq.client.changes import Change
from tq.client.sync.waits import Signal, clock, current_scope
from tq.errors import BadRequest, TqError
from tq.messages import KvWatch, Subscribe, TopicMessage
from tq.model.limits import NAMES_MAX
from tq.model.parsing import Duration, duration_s
from tq.protocol.validate import check_request

QUEUE_BYTES_MAX = 16 * 1024 * 1024
"""The most bytes of unread items in one watch or subscription.

Beyond it, a watch keeps the latest change per field, and a subscription drops its oldest messages.
"""
ITEM_OVERHEAD_BYTES = 200
WAIT_SECONDS_MAX = 3600.0
"""Longest single wait of a `get`."""

_log = logging.getLogger("tq.client")


class Source(Protocol):
    """What a stream needs from its `Listener`."""

    def follow(self, stream: Stream[Any], names: list[str], timeout_s: float) -> None: ...

    def unfollow(self, stream: Stream[Any], names: list[str]) -> None: ...


class Stream[Item: (Change, TopicMessage)]:
    """The base class of `Watch` and `Subscription`. It delivers items to your callback.

    Without a callback, it queues them for `get` and iteration. It survives reconnects and failovers, until
    you close it or its client.

    error: the rejection that ended it, such as PermissionDenied, or None.
    dropped: the number of items discarded because the queue was full.
    """

    request: type[KvWatch | Subscribe]

    def __init__(self, source: Source, callback: Callable[[Item], object] | None, timeout_s: float) -> None:
        self.error: TqError | None = None
        self.dropped = 0
        self.is_closed = False
        self.names: set[str] = set()
        self._source = source
        self._callback: Callable[[Item], object] | None = callback
        self._timeout_s = timeout_s
        self._scope = current_scope()
        self._mutex = threading.Lock()
        self._items: deque[Item] = deque()
        self._bytes = 0
        self._bytes_max = QUEUE_BYTES_MAX
        self._sleepers: dict[Signal, None] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, cls: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __iter__(self) -> Iterator[Item]:
        """Yield items until the stream is closed. Raises `error` if that ended it."""
        while (item := self._next(inf)) is not None:
            yield item

    def add(self, names: str | Iterable[str], *, call_timeout: Duration | None = None) -> None:
        """Follow more keys or topics. Returns once the broker has confirmed them, except inside a callback.

        Raises BadRequest for an invalid name, BrokerUnavailable at the deadline, or the broker's rejection.
        """
        timeout_s = self._timeout_s if call_timeout is None else duration_s(call_timeout, "call_timeout")
        wanted = _listed(names)
        for part in batched(wanted, NAMES_MAX):
            check_request(self.request(part))
        self._check_scope()
        if self.is_closed:
            raise self._closed_error()
        new = [name for name in wanted if name not in self.names]
        self.names.update(new)
        try:
            self._source.follow(self, wanted, timeout_s)
            if self.error is not None:
                raise self._closed_error()
        except BaseException:
            self.remove(new)
            raise

    def remove(self, names: str | Iterable[str]) -> None:
        """Stop following keys or topics. Queued items remain. It never waits, so finalizers may call it."""
        unwanted = _listed(names)
        self.names.difference_update(unwanted)
        self._source.unfollow(self, unwanted)

    def get(self, timeout: Duration | None = None) -> Item:
        """Return the next item. Raises TimeoutError, `error`, or BadRequest once it is closed and empty."""
        item = self._next(inf if timeout is None else duration_s(timeout, "timeout"))
        if item is None:
            raise self._closed_error()
        return item

    def close(self) -> None:
        """End the stream and wake its readers. Idempotent; it never waits, so finalizers may call it."""
        self.is_closed = True
        self.remove(self.names)
        self._wake()

    # ------------------------------------------------------------ called by the client

    def open(self, names: str | Iterable[str]) -> None:
        """Follow the first names, or close the stream and raise."""
        try:
            self.add(names)
        except BaseException:
            self.close()
            raise

    def deliver(self, item: Item) -> None:
        if item[0] not in self.names:
            return
        if self._callback is not None:
            try:
                self._callback(item)
            except Exception:  # noqa: BLE001  one callback must not stop the other streams
                _log.exception("the callback for %r raised", item[0])
            return
        with self._mutex:
            self._items.append(item)
            self._bytes += _size(item)
            if self._bytes > self._bytes_max:
                count = len(self._items)
                self._shrink()
                self.dropped += count - len(self._items)
        self._wake()

    def fail(self, error: TqError) -> None:
        self.error = error
        if self._callback is not None:
            _log.error("a callback will not be called again: %s", error)
        self.close()

    # ------------------------------------------------------------ internals

    def _shrink(self) -> None:
        while self._bytes > self._bytes_max:
            self._bytes -= _size(self._items.popleft())

    def _next(self, timeout_s: float) -> Item | None:
        self._check_scope()
        if self._callback is not None:
            raise BadRequest("this stream has a callback, so it queues nothing")
        now_s = clock()
        deadline = now_s() + timeout_s
        while True:
            signal = Signal()
            self._sleepers[signal] = None  # before looking, so that no wake-up is missed
            try:
                with self._mutex:
                    if self._items:
                        self._bytes -= _size(self._items[0])
                        return self._items.popleft()
                if self.error is not None:
                    raise self._closed_error()
                if self.is_closed:
                    return None
                if now_s() >= deadline:
                    raise TimeoutError(f"nothing arrived within {timeout_s:g} s")
                signal.wait(min(deadline - now_s(), WAIT_SECONDS_MAX))
            finally:
                self._sleepers.pop(signal, None)

    def _wake(self) -> None:
        with suppress(KeyError):  # another thread took the last one
            while self._sleepers:
                self._sleepers.popitem()[0].set()

    def _check_scope(self) -> None:
        if current_scope() != self._scope:
            raise BadRequest("this stream belongs to another process or event loop; open a new one")

    def _closed_error(self) -> TqError:
        error = self.error or BadRequest("this stream or its client is closed; open a new one")
        return type(error)(error.text)


class Watch(Stream[Change]):
    """Delivers the current fields of the watched keys, then each change. `KeyValue.watch` returns it."""

    request = KvWatch

    def _shrink(self) -> None:
        latest = {change[:2]: change for change in self._items}
        self._items = deque(change for change in self._items if latest[change[:2]] is change)
        self._bytes = sum(map(_size, self._items))
        # Final states are never dropped, so the queue may hold as much as the watched keys do.
        self._bytes_max = max(QUEUE_BYTES_MAX, 2 * self._bytes)


class Subscription(Stream[TopicMessage]):
    """Delivers the messages of the subscribed topics. `Topics.subscribe` returns it."""

    request = Subscribe


def _listed(names: str | Iterable[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def _size(item: Change | TopicMessage) -> int:
    return len(item[-1] or b"") + ITEM_OVERHEAD_BYTES
