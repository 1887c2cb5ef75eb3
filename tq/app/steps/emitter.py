"""Decides what a run adds to its task's stream, given that durable tasks run their code more than once.

- A run that follows a wait *continues* the stream. It drops each value that is in the stream already.
- Any other run *restarts* it. A saved step is not called then, so its values are copied from the stream.
- So does a run that emits something else than the last one on its way back to the wait.

Either way, the values after the last restart marker are those of one pass through the task. Values are
matched by content, not by position, because concurrent branches replay in any order.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from zlib import crc32

from tq.app.encryption import decrypt
from tq.app.running import RunningTask
from tq.app.steps.emit_buffer import EmitBuffer
from tq.app.steps.exchanges import BestEffort, Exchange, StepApp, request
from tq.app.steps.history import History, unreadable
from tq.app.steps.keys import STREAM, Key
from tq.app.steps.stream_notes import Checkpoint, pack_note, read_values, unpack_note
from tq.errors import BadRequest
from tq.messages import Emit


@dataclass(slots=True)
class _Skipped:
    """What a continuing run has left out, in case it restarts after all. `note` stands for unread values."""

    values: list[bytes]
    enclosing: Sequence[Key] = ()
    is_copy: bool = False
    note: bytes = b""


class Emitter:
    """Adds one run's values to the stream. Its threads and asyncio tasks may share it.

    has_called_step: the run has begun a step that was not saved, so it is past all that it replays.
    is_closed: the attempt has ended.
    """

    def __init__(self, context: RunningTask, app: StepApp, history: History) -> None:
        self.has_called_step = self.is_closed = False
        self._delivery = context.delivery
        self._app = app
        self._history = history
        self._lock = threading.Lock()
        self._buffer: EmitBuffer | None = None
        self._numbers_of_step: dict[Key, list[int]] = {}
        self._numbers_outside_steps: list[int] = []
        self._blocked: list[Key] = []
        self._can_continue = True
        # What the run continues from. It restarts the stream if `_awaited` is empty.
        self._is_loaded = not context.delivery.saved_steps
        self._awaited: frozenset[int] = frozenset()
        self._earlier_numbers: list[int] = []
        self._unmatched: Counter[int] = Counter()
        self._skipped: list[_Skipped] = []
        self._passed: list[Key] = []
        self._has_passed_awaited = False

    @property
    def is_used(self) -> bool:
        return self._buffer is not None

    def try_add(self, plain: bytes, stored: bytes, enclosing: Sequence[Key]) -> bool:
        """Emit a value, unless that needs the broker.

        plain, stored: the value before and after encryption.
        enclosing: the steps whose functions emit it.
        """
        if not self._is_ready():
            return False
        with self._lock:
            if self._unmatched and not enclosing:
                if self._match(plain, stored):
                    return True
                if self._is_replaying():
                    return False
            self._append(stored, enclosing)
        return True

    def add(self, plain: bytes, stored: bytes, enclosing: Sequence[Key]) -> Exchange[None]:
        """Like `try_add`, but always succeeds."""
        while True:
            yield from self._prepare()
            if self.try_add(plain, stored, enclosing):
                return
            if self._is_ready():
                yield from self._restart()

    def close(self, *, is_waiting: bool) -> Exchange[None]:
        """Store the remaining values and, if the run ends in a wait, where the next one is to continue."""
        yield from self._flush()
        if is_waiting and self._blocked and self._can_continue and (buffer := self._buffer) is not None:
            own = [buffer.start + number for number in self._numbers_outside_steps]
            waits = sorted(set(map(self._checksum, self._blocked)))
            checkpoint = Checkpoint(waits, pack_note([*self._earlier_numbers, *own]))
            yield request(buffer.request()._replace(checkpoint=checkpoint.pack()))

    def discard(self) -> None:
        if self._buffer is not None:
            self._buffer.discard()

    # Waits

    def on_passed(self, key: Key) -> None:
        """Note that a wait has its outcome."""
        if self._delivery.saved_steps:
            self._passed.append(key)

    def on_blocked(self, key: Key, enclosing: Sequence[Key]) -> None:
        """Note that a wait ends the run. The steps around it will be called again."""
        self._blocked.append(key)
        if any(each in self._numbers_of_step for each in enclosing):
            self._can_continue = False

    def _load(self) -> Exchange[None]:
        task_id = self._delivery.task_id
        packed = (yield request(Emit(task_id, self._delivery.token))).checkpoint
        waits, note = Checkpoint.unpack(packed) if packed else ((), pack_note(()))
        numbers = unpack_note(note)
        values = yield from read_values(task_id, numbers)
        try:
            unmatched = Counter(hash(decrypt(value, self._history.encryption)) for value in values)
        except BadRequest as error:
            raise unreadable(STREAM, error) from None
        with self._lock:
            if not self._is_loaded:  # another branch may have been faster
                self._awaited, self._earlier_numbers, self._unmatched = frozenset(waits), numbers, unmatched
                self._is_loaded = True

    def _match(self, plain: bytes, stored: bytes) -> bool:
        key = hash(plain)
        if key not in self._unmatched:
            return False
        self._unmatched[key] -= 1
        if not self._unmatched[key]:
            del self._unmatched[key]
        self._skipped.append(_Skipped([stored]))
        return True

    def _is_replaying(self) -> bool:
        """Whether the run has yet to get further than the last one."""
        while self._passed and not self._has_passed_awaited:
            self._has_passed_awaited = self._checksum(self._passed.pop()) in self._awaited
        return not (self._has_passed_awaited or self.has_called_step or self._buffer is not None)

    def _restart(self) -> Exchange[None]:
        """Stop continuing the stream, and emit what has been left out after a marker."""
        for skipped in self._skipped:
            if note := skipped.note:
                skipped.values = yield from read_values(self._delivery.task_id, unpack_note(note))
                skipped.note = b""
        with self._lock:
            if not self._is_replaying() or any(each.note for each in self._skipped):
                return  # another branch went on meanwhile
            self._awaited, self._earlier_numbers, self._unmatched = frozenset(), [], Counter()
            self._buffer = EmitBuffer(self._app, self._delivery, drops_checkpoint=True)
            for skipped in self._skipped:
                for value in skipped.values:
                    self._append(value, skipped.enclosing, is_copy=skipped.is_copy)
            self._skipped = []

    def _checksum(self, key: Key) -> int:
        return crc32(repr(tuple(self._history.stored(key))).encode())

    # Steps

    def store_step(self, key: Key) -> Exchange[bytes]:
        """Store what a step has emitted, and return the note with which a later run can find it."""
        numbers, buffer = self._numbers_of_step.get(key), self._buffer
        if not numbers or buffer is None:
            return b""
        while buffer.stored <= numbers[-1]:
            emit = buffer.request()
            # A cancelled attempt cannot emit, but must still save its step.
            if not emit.values or (emitted := (yield BestEffort(request(emit), is_repeated=True))) is None:
                return b""
            buffer.acknowledge(emit, emitted)
        del self._numbers_of_step[key]
        return pack_note([buffer.start + number for number in numbers])

    def repeat_step(self, note: bytes, enclosing: Sequence[Key]) -> Exchange[None]:
        """Emit the values of a saved step again, unless this run continues the stream."""
        yield from self._prepare()
        with self._lock:
            if self._awaited:
                self._skipped.append(_Skipped([], enclosing, is_copy=True, note=note))
                return
        for value in (yield from read_values(self._delivery.task_id, unpack_note(note))):
            yield from self._prepare()
            with self._lock:
                self._append(value, enclosing, is_copy=True)

    # Sending

    def _is_ready(self) -> bool:
        buffer = self._buffer
        return self._is_loaded and (buffer is None or not (buffer.is_full or buffer.is_rejected))

    def _prepare(self) -> Exchange[None]:
        if not self._is_loaded:
            yield from self._load()
        if not self._is_ready():
            yield from self._flush()

    def _append(self, value: bytes, enclosing: Sequence[Key], *, is_copy: bool = False) -> None:
        """Call with the lock. is_copy: it is a saved step's value."""
        if self._buffer is None:
            self._buffer = EmitBuffer(self._app, self._delivery)
        number = self._buffer.add(value)
        for key in enclosing:
            self._numbers_of_step.setdefault(key, []).append(number)
        if not enclosing and not is_copy:
            self._numbers_outside_steps.append(number)

    def _flush(self) -> Exchange[None]:
        if (buffer := self._buffer) is None:
            return
        count = buffer.count
        while buffer.stored < count and (emit := buffer.request()).values:
            buffer.acknowledge(emit, (yield request(emit)))
        buffer.is_rejected = False
