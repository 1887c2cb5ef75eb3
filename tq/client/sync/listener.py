"""The blocking listener for watches and subscriptions.

Generated from `tq/client/aio/listener.py` by `scripts/unasync.py`. Do not edit.
"""

import threading
from collections import deque
from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import Any, NamedTuple, TypeAlias, cast

from tq.client.changes import Change, KeyView, next_read
from tq.client.sync.connection import ClientConnection
from tq.client.sync.pool import ConnectionPool, PoolOptions
from tq.client.sync.waits import Signal, clock, current_runner, spawn
from tq.client.sync.watches import Stream
from tq.dialling.selector import RetryState, Rng
from tq.errors import BadRequest, BrokerUnavailable, Outcome, RateLimited, TqError
from tq.messages import (
    KvChanged,
    KvGet,
    KvPage,
    KvUnwatch,
    KvWatch,
    Reply,
    Request,
    Subscribe,
    TopicMessage,
    Unsubscribe,
)
from tq.model.limits import KV_ITEMS_MAX

CALL_SECONDS = 30.0
"""Timeout of one attempt to connect, register or read."""
THROTTLED_SECONDS_MAX = 5.0
"""How long a rate-limited request is repeated before the listener attends to other work."""
POLL_SECONDS = 1.0
"""How long a removal may take to reach the broker, since `unfollow` does not wake the listener."""
IDLE_SECONDS = 10.0
"""How long the background listener stays alive with nothing to follow."""

_Stream: TypeAlias = Stream[Any]


class _Update(NamedTuple):
    """A change of watches or subscriptions that has yet to be sent. `confirmed` is None for a removal."""

    stream: _Stream
    names: list[str]
    confirmed: Signal | None


class _Routes:
    """The streams of each key, or of each topic, and what the broker has yet to be told."""

    def __init__(self, add: type[KvWatch | Subscribe], remove: type[KvUnwatch | Unsubscribe]) -> None:
        self.add_request, self.remove_request = add, remove
        self.streams: dict[str, dict[_Stream, KeyView]] = {}
        self.unconfirmed: dict[str, None] = {}
        self.unwanted: dict[str, None] = {}

    def add(self, stream: _Stream, name: str) -> None:
        self.streams.setdefault(name, {}).setdefault(stream, KeyView(name))
        self.unconfirmed[name] = None
        self.unwanted.pop(name, None)

    def remove(self, stream: _Stream, name: str) -> None:
        streams = self.streams.get(name, {})
        if streams.pop(stream, None) is not None and not streams:
            del self.streams[name]
            self.unconfirmed.pop(name, None)
            self.unwanted[name] = None

    def reset(self) -> None:
        """Forget the registrations, which a new connection lacks."""
        self.unconfirmed, self.unwanted = dict.fromkeys(self.streams), {}

    def views(self, name: str) -> Iterable[tuple[_Stream, KeyView]]:
        return self.streams.get(name, {}).items()

    def fail(self, names: Iterable[str], error: TqError) -> None:
        for stream in {stream for name in names for stream, _ in self.views(name)}:
            stream.fail(error)


class Listener:
    def __init__(self, options: PoolOptions, rng: Rng) -> None:
        self._pool = ConnectionPool(options, rng)
        self._rng = rng
        self._now_s = clock()
        self._mutex = threading.Lock()
        self._updates: deque[_Update] = deque()
        self._confirming: list[_Update] = []
        self._keys = _Routes(KvWatch, KvUnwatch)
        self._topics = _Routes(Subscribe, Unsubscribe)
        self._stale_keys: dict[str, None] = {}
        self._open_streams: set[_Stream] = set()
        self._connection: ClientConnection | None = None
        self._runner: object = None
        self._last_error: TqError | None = None
        self._closed = Signal()
        self._is_closed = False

    def follow(self, stream: _Stream, names: list[str], timeout_s: float) -> None:
        """Wait until the names are registered and their values delivered, or the stream has ended."""
        confirmed = Signal()
        with self._mutex:
            if self._is_closed:
                raise BadRequest("this client is closed; create a new one")
            self._open_streams.add(stream)
            self._updates.append(_Update(stream, names, confirmed))
            if self._runner is None:
                self._runner = spawn(self._run, "tq-listener", is_daemon=True)
            is_callback = self._runner is current_runner()
        if (connection := self._connection) is not None:
            connection.wake()
        if not is_callback and not confirmed.wait(timeout_s):
            cause = "" if self._last_error is None else f": {self._last_error.text}"
            raise BrokerUnavailable(f"{stream.request.__name__} was not confirmed in {timeout_s:g} s{cause}")

    def unfollow(self, stream: _Stream, names: list[str]) -> None:
        """Stop following names.

        Takes no lock, because the garbage collector may call it while one is held.
        """
        if stream.is_closed:
            self._open_streams.discard(stream)
        if names:
            self._updates.append(_Update(stream, names, None))

    def close(self) -> None:
        with self._mutex:
            self._is_closed = True
        for stream in list(self._open_streams):
            stream.close()
        self._closed.set()
        self._pool.close()

    def abandon(self) -> None:
        self._is_closed = True
        self._pool.abandon()

    # ------------------------------------------------------------ the runner

    def _run(self) -> None:
        try:
            self._serve()
        except BaseException as error:  # a cancelled task, or a callback that raised SystemExit
            for stream in list(self._open_streams):
                stream.fail(BrokerUnavailable(f"the client's listener was stopped by {error!r}"))
            with self._mutex:
                self._apply_updates()
                self._confirm()
                self._runner = None
            raise

    def _serve(self) -> None:
        tries, busy_at = RetryState(KvWatch), self._now_s()
        while True:
            with self._mutex:
                self._apply_updates()
                if self._keys.streams or self._topics.streams or self._confirming:
                    busy_at = self._now_s()
                if self._is_closed or self._now_s() - busy_at > IDLE_SECONDS:
                    self._runner = None
                    self._confirm()
                    return
            try:
                self._step()
            except TqError as error:
                self._last_error = error
                if error.outcome is not Outcome.REJECTED:
                    self._closed.wait(tries.pause_s(error, self._rng))
                elif not self._is_closed:  # the handshake was refused
                    for routes in (self._keys, self._topics):
                        routes.fail(routes.streams, error)
                    busy_at = -inf
                    self._confirm()
            else:
                tries, self._last_error = RetryState(KvWatch), None

    def _apply_updates(self) -> None:
        while self._updates:
            update = self._updates.popleft()
            stream = update.stream
            routes = self._keys if stream.request is KvWatch else self._topics
            for name in update.names:
                if update.confirmed is None:
                    routes.remove(stream, name)
                # Updates from different threads may be out of order; the stream's names decide.
                if name in stream.names and not stream.is_closed:
                    routes.add(stream, name)
            if update.confirmed is not None:
                self._confirming.append(update)

    def _confirm(self) -> None:
        """Wake the callers whose names are all registered, or whose stream has ended."""
        waiting = []
        for update in self._confirming:
            routes = self._keys if update.stream.request is KvWatch else self._topics
            if not update.stream.is_closed and any(name in routes.unconfirmed for name in update.names):
                waiting.append(update)
            elif update.confirmed is not None:
                update.confirmed.set()
        self._confirming = waiting

    def _step(self) -> None:
        """Connect if needed, then send one round of requests or wait for pushes."""
        connection = self._pool.connect(CALL_SECONDS)
        if connection is not self._connection:
            if self._connection is not None:
                self._dispatch(self._connection)
            self._connection = connection
            connection.collect_pushes()
            self._keys.reset()
            self._topics.reset()
        try:
            for routes in (self._topics, self._keys):
                self._register(connection, routes)
            self._confirm()
            if keys := _first(self._stale_keys):
                self._refresh(connection, keys)
            elif not self._updates and not any(
                each.unconfirmed or each.unwanted for each in (self._topics, self._keys)
            ):
                connection.wait_for_push(self._now_s() + POLL_SECONDS)
                if not connection.is_open:
                    self._pool.report(connection, BrokerUnavailable())
        except TqError as error:
            self._pool.report(connection, error)
            raise
        finally:
            self._dispatch(connection)

    def _register(self, connection: ClientConnection, routes: _Routes) -> None:
        while names := _first(routes.unwanted):
            self._call(connection, routes.remove_request(names))
            _discard(routes.unwanted, names)
        if names := _first(routes.unconfirmed):
            reply = self._call(connection, routes.add_request(names))
            if isinstance(reply, TqError):
                routes.fail(names, reply)
            elif routes is self._keys:
                self._read(connection, names)
            _discard(routes.unconfirmed, names)

    def _refresh(self, connection: ClientConnection, keys: tuple[str, ...]) -> None:
        _discard(self._stale_keys, keys)  # first, because they may become stale again during the read
        try:
            self._read(connection, tuple(key for key in keys if key in self._keys.streams))
        except TqError:
            self._stale_keys.update(dict.fromkeys(keys))
            raise

    def _read(self, connection: ClientConnection, keys: tuple[str, ...]) -> None:
        """Bring every watch of these keys up to date."""
        self._dispatch(connection)
        views = [pair for key in keys for pair in self._keys.views(key)]
        for _, view in views:
            view.begin_read()
        request: KvGet | None = KvGet(keys)
        while request is not None:
            reply = self._call(connection, request)
            if isinstance(reply, TqError):
                self._keys.fail(keys, reply)
                return
            page = cast(KvPage, reply)
            self._dispatch(connection)
            for item in page.items:
                for stream, view in self._keys.views(item.key):
                    _deliver(stream, view.on_item(item))
            request = next_read(request, page)
        for stream, view in views:
            _deliver(stream, view.end_read())

    def _call(self, connection: ClientConnection, request: Request) -> Reply | TqError:
        """Return the reply or a rejection, and raise the errors after which the step must start again."""
        tries, give_up_at = RetryState(type(request)), self._now_s() + THROTTLED_SECONDS_MAX
        while True:
            try:
                return connection.call(request, self._now_s() + CALL_SECONDS)
            except TqError as error:
                if error.outcome is Outcome.REJECTED:
                    return error
                if not isinstance(error, RateLimited) or self._now_s() >= give_up_at:
                    raise
                # Starting again would spend each new token on the step's first request.
                self._dispatch(connection)
                self._closed.wait(tries.pause_s(error, self._rng))

    def _dispatch(self, connection: ClientConnection) -> None:
        for push in connection.take_pushes():
            if isinstance(push, TopicMessage):
                for stream, _ in self._topics.views(push.topic):
                    stream.deliver(push)
            elif isinstance(push, KvChanged):
                for change in push.changes:
                    for stream, view in self._keys.views(change.key):
                        _deliver(stream, view.on_push(change))
                self._stale_keys.update(dict.fromkeys(push.stale_keys))


def _deliver(stream: _Stream, changes: list[Change]) -> None:
    for change in changes:
        stream.deliver(change)


def _first(names: dict[str, None]) -> tuple[str, ...]:
    """Return as many of the names as fit one request."""
    return tuple(islice(names, KV_ITEMS_MAX))


def _discard(names: dict[str, None], done: Iterable[str]) -> None:
    for name in done:
        names.pop(name, None)
