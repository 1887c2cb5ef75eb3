"""Decides what a run adds to its task's stream, given that durable tasks run their code more than once.

- A run that follows a wait *continues* the stream. It drops what it emits until it has passed that wait.
- Any other run *restarts* it. A saved step is not called then, so its values are copied from the stream.

Either way, the values after the last restart marker are those of one pass through the task.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from zlib import crc32

import msgpack

from tq.app.running import RunningTask
from tq.app.steps.emit_buffer import EmitBuffer
from tq.app.steps.exchanges import BestEffort, Exchange, StepApp, request
from tq.app.steps.history import History
from tq.app.steps.keys import Key
from tq.messages import Emit, ReadStream


class Emitter:
    """Adds one run's values to the stream. Its threads and asyncio tasks may share it.

    has_called_step: the run has begun a step that was not saved, so it is past all that it replays.
    is_closed: the attempt has ended.
    """

    def __init__(self, context: RunningTask, app: StepApp, history: History) -> None:
        self.has_called_step = self.is_closed = False
        self._context = context
        self._app = app
        self._history = history
        self._buffer: EmitBuffer | None = None
        self._creating = threading.Lock()
        self._is_loaded = not context.delivery.saved_steps
        self._awaited: frozenset[int] = frozenset()
        """The waits at which the last run that emitted ended, or none if this run restarts the stream."""
        self._passed: list[Key] = []
        self._has_caught_up = self._has_dropped = False
        self._blocked: list[Key] = []
        self._can_continue = True
        self._numbers_of_step: dict[Key, list[int]] = {}

    @property
    def is_used(self) -> bool:
        return self._buffer is not None or self._has_dropped

    @property
    def is_ready(self) -> bool:
        """Whether `add` can be called without `prepare`."""
        buffer = self._buffer
        return self._is_loaded and (buffer is None or not (buffer.is_full or buffer.is_rejected))

    def prepare(self) -> Exchange[None]:
        if not self._is_loaded:
            delivery = self._context.delivery
            emitted = yield request(Emit(delivery.task_id, delivery.token))
            self._awaited = frozenset(msgpack.unpackb(emitted.checkpoint) if emitted.checkpoint else ())
            self._is_loaded = True
        if not self.is_ready:
            yield from self._flush()

    def add(self, value: bytes, enclosing: Sequence[Key]) -> None:
        """enclosing: the steps whose functions emit it."""
        if self._is_replaying():
            self._has_dropped = True
            return
        number = (self._buffer or self._create_buffer()).add(value)
        for key in enclosing:
            self._numbers_of_step.setdefault(key, []).append(number)

    def close(self, *, is_waiting: bool, has_returned: bool) -> Exchange[None]:
        """Store the remaining values and, if the run ends in a wait, where the next one is to continue."""
        yield from self._flush()
        if is_waiting and self._blocked and self._can_continue and self._buffer is not None:
            checkpoint = msgpack.packb(sorted({self._digest(key) for key in self._blocked}))
            yield request(self._buffer.request()._replace(checkpoint=checkpoint))
        if has_returned and self._has_dropped and self._is_replaying():
            self._history.warn(
                "values_not_emitted",
                "this run never came to the wait that ended the last one, so its emitted values were taken"
                " for repeats and dropped; if the wait was renamed, declare it with ctx.renamed(old, to=new)",
            )

    def discard(self) -> None:
        if self._buffer is not None:
            self._buffer.discard()

    # Waits

    def on_passed(self, key: Key) -> None:
        """Note that a wait has its outcome."""
        if not self._has_caught_up and self._context.delivery.saved_steps:
            self._passed.append(key)

    def on_blocked(self, key: Key, enclosing: Sequence[Key]) -> None:
        """Note that a wait ends the run. The steps around it will be called again."""
        self._blocked.append(key)
        if any(each in self._numbers_of_step for each in enclosing):
            self._can_continue = False

    def _is_replaying(self) -> bool:
        if not self._awaited or self._has_caught_up:
            return False
        while self._passed and not self._has_caught_up:
            self._has_caught_up = self._digest(self._passed.pop()) in self._awaited
        return not (self._has_caught_up or self.has_called_step)

    def _digest(self, key: Key) -> int:
        return crc32(msgpack.packb(self._history.stored(key)))

    # Steps

    def store_step(self, key: Key) -> Exchange[bytes]:
        """Store what a step has emitted, and return the note with which a later run can find it."""
        numbers, buffer = self._numbers_of_step.get(key), self._buffer
        if not numbers or buffer is None:
            return b""
        while buffer.stored <= max(numbers):
            emit = buffer.request()
            # A cancelled attempt cannot emit, but must still save its step.
            if not emit.values or (emitted := (yield BestEffort(request(emit), is_repeated=True))) is None:
                return b""
            buffer.acknowledge(emit, emitted)
        del self._numbers_of_step[key]
        return _pack_note([buffer.start + number for number in numbers])

    def repeat_step(self, note: bytes, enclosing: Sequence[Key]) -> Exchange[None]:
        """Emit the values of a saved step again, unless this run continues the stream."""
        yield from self.prepare()
        if self._awaited:
            return
        first, values = 0, ()
        for number in _unpack_note(note):
            if number >= first + len(values):
                page = yield request(ReadStream(self._context.delivery.task_id, number))
                first, values = number, page.values
            yield from self.prepare()
            self.add(values[number - first], enclosing)

    # Sending

    def _create_buffer(self) -> EmitBuffer:
        with self._creating:
            self._buffer = self._buffer or EmitBuffer(self._app, self._context.delivery)
            return self._buffer

    def _flush(self) -> Exchange[None]:
        if (buffer := self._buffer) is None:
            return
        count = buffer.count
        while buffer.stored < count and (emit := buffer.request()).values:
            buffer.acknowledge(emit, (yield request(emit)))
        buffer.is_rejected = False


def _pack_note(numbers: Sequence[int]) -> bytes:
    """Encode item numbers as the first one and a bitmap, since concurrent steps interleave their values."""
    first = min(numbers)
    bitmap = bytearray((max(numbers) - first) // 8 + 1)
    for number in numbers:
        byte, bit = divmod(number - first, 8)
        bitmap[byte] |= 1 << bit
    note: bytes = msgpack.packb((first, bitmap))
    return note


def _unpack_note(note: bytes) -> Iterator[int]:
    first, bitmap = msgpack.unpackb(note)
    return (first + 8 * at + bit for at, byte in enumerate(bitmap) for bit in range(8) if byte >> bit & 1)
