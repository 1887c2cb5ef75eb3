"""Holds an attempt's emitted values until the broker has them, and sends them in the background.

The background thread only keeps the delay short. Whatever must not be lost is sent again by the handler
itself, which is safe because the broker skips the values that it has.
"""

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from tq.app.interpreter.shared_locks import new_shared_lock
from tq.app.sending.connection import AppConnection
from tq.app.steps.exchanges import Exchange, request
from tq.errors import Outcome, TqError
from tq.messages import Delivery, Emit, Emitted
from tq.model.limits import EMIT_VALUES_MAX, STREAM_VALUE_BYTES_MAX

BUFFER_BYTES_MAX = STREAM_VALUE_BYTES_MAX
BUFFER_VALUES_MAX = 10_000
"""How many unsent values make `emit` wait for the broker."""
ROUND_BYTES_MAX = 8 * 1024 * 1024
ROUND_STREAMS_MAX = 1_000
ROUND_SECONDS = 0.015
"""The pause between two sends of emitted values, which are batched meanwhile.

The first value after a quiet time is sent at once.
"""
RETRY_SECONDS = 0.1
REQUEST_SECONDS = 5.0
IDLE_SECONDS = 2.0
"""How long the thread that sends emitted values stays alive without work."""


class EmitBuffer:
    """The values of one attempt that the broker is not known to have. Thread-safe.

    is_rejected: the broker has rejected a request that was sent in the background.
    """

    def __init__(
        self, connection: AppConnection, delivery: Delivery, *, drops_checkpoint: bool = False
    ) -> None:
        self._drops_checkpoint = drops_checkpoint
        self.is_rejected = False
        self._connection = connection
        self._lease = delivery.task_id, delivery.token
        self._lock = threading.Lock()
        self._values: list[bytes] = []
        self._bytes = 0
        self._stored = 0
        self._start = 0
        self._is_queued = False

    @property
    def stored(self) -> int:
        return self._stored

    @property
    def count(self) -> int:
        with self._lock:
            return self._stored + len(self._values)

    @property
    def is_full(self) -> bool:
        return self._bytes >= BUFFER_BYTES_MAX or len(self._values) >= BUFFER_VALUES_MAX

    def numbers(self, offsets: Iterable[int]) -> list[int]:
        """Convert the offsets of this attempt's stored values to item numbers in the stream."""
        return [self._start + offset for offset in offsets]

    def add(self, value: bytes) -> int:
        """Queue a value for sending, and return its offset from the attempt's first item."""
        with self._lock:
            self._values.append(value)
            self._bytes += len(value)
            offset = self._stored + len(self._values) - 1
            was_queued, self._is_queued = self._is_queued, True
        if not was_queued:
            _Sender.queue(self._connection, self)
        return offset

    def request(self) -> Emit:
        """Return a request for the oldest values that are not known to be stored."""
        with self._lock:
            values, size = self._values[:EMIT_VALUES_MAX], 0
            for count, value in enumerate(values if self._bytes > BUFFER_BYTES_MAX else (), 1):
                if (size := size + len(value)) >= BUFFER_BYTES_MAX:
                    values = values[:count]
                    break
            return Emit(*self._lease, self._stored, tuple(values), drops_checkpoint=self._drops_checkpoint)

    def acknowledge(self, emit: Emit, reply: Emitted) -> None:
        with self._lock:
            count = max(0, emit.offset + len(emit.values) - self._stored)
            self._bytes -= sum(map(len, self._values[:count]))
            del self._values[:count]
            self._stored += count
            self._start = reply.start

    def flush(self) -> Exchange[None]:
        count = self.count
        while self._stored < count and (emit := self.request()).values:
            self.acknowledge(emit, (yield request(emit)))
        self.is_rejected = False

    def send_marker(self) -> Exchange[Callable[[], None]]:
        """Store the values and then a restart marker. Call the result, once, before adding any more."""
        count = self.count
        yield from self.flush()
        emitted = yield request(Emit(*self._lease, count, drops_checkpoint=not count, is_restart=count > 0))

        def acknowledge() -> None:
            with self._lock:
                self._stored, self._start = count + (count > 0), emitted.start

        return acknowledge

    def discard(self) -> None:
        """Drop the values that are still unsent when the attempt ends."""
        with self._lock:
            self._values, self._bytes = [], 0

    def stays_queued(self) -> bool:
        """Keep the buffer in the sender's queue if it has values left to send, and return whether it does."""
        with self._lock:
            self._is_queued = bool(self._values) and not self.is_rejected
            return self._is_queued


class _Sender:
    """Sends the emitted values of one App, in a thread.

    Each round pipelines one request for each attempt that has values.
    """

    _lock = new_shared_lock()
    _running: dict[AppConnection, _Sender] = {}  # noqa: RUF012  shared by design

    def __init__(self, connection: AppConnection) -> None:
        self._connection = connection
        self._queued: dict[EmitBuffer, None] = {}
        self._has_work = threading.Condition(self._lock)

    @classmethod
    def queue(cls, connection: AppConnection, buffer: EmitBuffer) -> None:
        with cls._lock:
            if (sender := cls._running.get(connection)) is None:
                sender = cls(connection)
                threading.Thread(target=sender._run, name="tq-emit", daemon=True).start()
                cls._running[connection] = sender
            sender._queued[buffer] = None
            sender._has_work.notify()

    def _run(self) -> None:
        while requests := self._next_round():
            is_available = self._send({each: emit for each, emit in requests.items() if emit.values})
            again = [buffer for buffer in requests if buffer.stays_queued()]
            with self._lock:
                self._queued.update(dict.fromkeys(again))
            if not is_available:
                time.sleep(RETRY_SECONDS)
            elif all(buffer.count - buffer.stored < EMIT_VALUES_MAX for buffer in again):
                time.sleep(ROUND_SECONDS)

    def _next_round(self) -> dict[EmitBuffer, Emit]:
        """Wait for work. If none comes, retire this sender and return nothing."""
        requests: dict[EmitBuffer, Emit] = {}
        size = 0
        with self._lock:
            if not self._has_work.wait_for(lambda: self._queued, IDLE_SECONDS):
                del self._running[self._connection]
            while self._queued and size < ROUND_BYTES_MAX and len(requests) < ROUND_STREAMS_MAX:
                buffer = next(iter(self._queued))
                del self._queued[buffer]
                emit = requests[buffer] = buffer.request()
                size += sum(map(len, emit.values))
        return requests

    def _send(self, requests: dict[EmitBuffer, Emit]) -> bool:
        """Send a round of values, and return whether the broker answered every request."""
        replies = []
        with suppress(TqError):  # the App's client was closed meanwhile
            if requests:
                replies = self._connection.client.streams.try_emit(list(requests.values()), REQUEST_SECONDS)
        answered = 0
        for (buffer, emit), reply in zip(requests.items(), replies, strict=False):
            if isinstance(reply, Emitted):
                buffer.acknowledge(emit, reply)
            elif isinstance(reply, TqError) and reply.outcome is Outcome.REJECTED:
                buffer.is_rejected = True
            else:
                continue
            answered += 1
        return answered == len(requests)
