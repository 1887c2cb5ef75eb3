"""Decides what a run adds to its task's stream, given that a durable task runs its code more than once.

A *pass* is what one uninterrupted run emits, and the values after the last marker are always one pass. Each
run assembles it from parts: the values that it emits, and those that the saved steps refer to.

- A run that follows a wait finds the pass in the stream, and *continues* it once it has passed that wait.
- Any other run writes its pass after a marker. So does a run whose pass turns out to differ from the stream,
  as when a step fails and its values are taken back.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from zlib import crc32

from tq.app.running import RunningTask
from tq.app.steps.exchanges import BestEffort, Exchange, StepApp, request
from tq.app.steps.failure_tracker import current_runner
from tq.app.steps.keys import STREAM, Key, refusal
from tq.app.steps.operations import Operation
from tq.app.steps.replay import Replay, unreadable
from tq.app.streams.buffer import EmitBuffer
from tq.app.streams.late import LateValues
from tq.app.streams.references import (
    Checkpoint,
    NoteReader,
    first_of_note,
    pack_note,
    read_child,
    unpack_note,
    unpack_pauses,
)
from tq.app.values.classes import ValueTypes
from tq.app.values.encryption import decrypt
from tq.errors import BadRequest, TqError, Unsupported
from tq.limits import STREAM_VALUES_MAX, WAITS_MAX
from tq.messages import Emit, ReadStream
from tq.messages.workflows import CALL, STEP, Step
from tq.payloads import OFFLOADED_PREFIX


@dataclass(eq=False, slots=True)
class _Part:
    """Consecutive values of a pass. Until it is written, one of `values`, `numbers` and `child_id` has them.

    steps: those that it belongs to; none for values from outside steps.
    numbers: those of items in the task's own stream. offsets: the same, counted from this attempt's first.
    copied: how many items of the child's stream it has.
    void_in: how many of its steps, from the outermost, do not have it, since the last of them has failed.
    """

    steps: Sequence[Key]
    values: list[bytes] = field(default_factory=list)
    numbers: list[int] = field(default_factory=list)
    offsets: list[int] = field(default_factory=list)
    child_id: bytes = b""
    copied: int = 0
    is_void: bool = False
    void_in: int = 0
    is_restored: bool = False


class Emitter:
    """Adds one run's values to the stream. Its threads and asyncio tasks may share it.

    The methods that are not exchanges only change the pass. If `has_work`, `write` then updates the stream.

    count: the values that the run has emitted outside steps.
    is_used: it has emitted any value, or has replayed a step that had.
    is_live: it has finished replaying, so its values are new.
    """

    def __init__(self, context: RunningTask, app: StepApp, replay: Replay, types: ValueTypes) -> None:
        self.count = 0
        self.is_used = self._is_closed = False
        self._delivery = context.delivery
        self._app = app
        self._replay = replay
        self._types = types
        self._lock = threading.Lock()
        self._reader = NoteReader(context.delivery.task_id)
        self._buffer: EmitBuffer | None = None
        # The pass
        self._parts: list[_Part] = []
        self._parts_of: dict[Key, list[_Part]] = {}
        self._followed: dict[Key, _Part] = {}
        self._outside: list[int] = []
        """The offsets of the values from outside steps."""
        self._gap_start = self._unnoted = self._noted = 0
        """Where the parts since the last saved step begin, and how many values from outside steps no saved
        step refers to, and those that the run has replayed do."""
        # What is to be written
        self._is_loaded = self.is_live = not context.delivery.saved_steps
        self._unwritten: list[_Part] = []
        self._needs_marker = False
        self._markers = 0
        # The replay, which lasts until `is_live`
        self._is_continuing = self._has_caught_up = False
        self._awaited: frozenset[int] = frozenset()
        self._passed: set[Key] = set()
        self._unpassed_notes: list[bytes] | None = None
        self._passed_outer: list[Key] = []
        """Replayed steps with others inside them, which may be the waits of the checkpoint."""
        self._earlier_numbers: list[int] = []
        self._earlier_values: list[bytes] = []
        self._replayed_values: list[bytes] = []
        self._restored = 0
        """How many restored values the code may still emit again."""
        self._early: list[_Part] = []
        """New values from before the end of the replay."""
        self._follows: dict[bytes, int] = {}
        self._blocked: list[Key] = []
        self._can_continue = True
        self._late = LateValues(context.handler_id, is_replay=not self.is_live)
        self._has_restored = self._has_looked = self._expects_all = False

    # Emitting

    def pack(self, value: object) -> tuple[bytes, bytes]:
        """See `Replay.pack`."""
        if self._is_closed:
            raise RuntimeError("ctx.emit: the task has ended; wait for the code that emits before returning")
        try:
            return self._replay.pack(value, self._types, "the value")
        except TqError as error:
            raise refusal(STREAM, error) from error

    def try_add(self, plain: bytes, stored: bytes, enclosing: Sequence[Key]) -> bool:
        """Emit a value from inside these steps, unless that needs the broker or the object store."""
        if not stored:
            return False
        with self._lock:
            self.is_used = True
            self._has_caught_up |= bool(enclosing)
            if not self._is_loaded:
                return False
            if not self.is_live and (self._has_caught_up or not self._may_be_repeated()):
                self._end_replay()
            buffer = self._buffer
            if self._needs_marker or self._unwritten or (buffer and (buffer.is_full or buffer.is_rejected)):
                return False
            if self._has_restored and self._late.needs_values:
                return False
            is_late = not enclosing and self._is_late(plain)
            is_new = self._expects_all and not is_late  # the run stands where the last one ended
            if not (self.is_live or is_new):
                self._replayed_values.append(plain)
            if is_late and (self.is_live or self._restored):  # otherwise no part has it yet
                self._restored = max(0, self._restored - 1)
                return True
            if self.is_live:
                self._append(self._last_part(enclosing), stored)
            elif is_new:
                self._early.append(self._add(_Part(enclosing, values=[stored])))
            else:
                self._last_part(enclosing).values.append(stored)
            self.count, self._unnoted = self.count + (not enclosing), self._unnoted + (not enclosing)
        return True

    def add(self, plain: bytes, stored: bytes, enclosing: Sequence[Key]) -> Exchange[None]:
        """Like `try_add`, but always succeeds."""
        stored = stored or (yield from self._replay.upload(STREAM, plain))
        while not self.try_add(plain, stored, enclosing):
            yield from self.write()
            yield from self._read_noted()
            if (buffer := self._buffer) is not None and (buffer.is_full or buffer.is_rejected):
                yield from buffer.flush()

    def _last_part(self, enclosing: Sequence[Key]) -> _Part:
        last = self._parts[-1] if len(self._parts) > self._gap_start else None
        is_open = last is not None and (last.offsets if self.is_live else last.values) and not last.child_id
        if last is not None and is_open and last.steps == enclosing and not last.is_void:
            return last
        return self._add(_Part(enclosing))

    def _add(self, part: _Part) -> _Part:
        self._parts.append(part)
        for key in part.steps:
            self._parts_of.setdefault(key, []).append(part)
        return part

    def _append(self, part: _Part, value: bytes) -> None:
        self._buffer = self._buffer or EmitBuffer(self._app, self._delivery)
        part.offsets.append(offset := self._buffer.add(value))
        if not part.steps:
            self._outside.append(offset)

    # Steps and calls of this run

    def on_starting(self, *, is_resumed: bool) -> None:
        """Call before a step's function. is_resumed: it is called again for the steps inside it."""
        self._has_caught_up |= not is_resumed

    def take_back(self, key: Key) -> None:
        """Remove the values of a step or call that has failed or was cancelled."""
        with self._lock:
            self._followed.pop(key, None)
            for part in self._parts_of.pop(key, ()):
                part.is_void, part.void_in = True, max(part.void_in, part.steps.index(key) + 1)
                self._needs_marker |= bool(part.offsets or part.copied)

    def take_own(self, key: Key) -> _Part:
        """Return the values of a step that has returned, for `store`."""
        with self._lock:
            parts = [part for part in self._parts_of.pop(key, ()) if part.void_in <= part.steps.index(key)]
            numbers = [number for part in parts for number in part.numbers]
            return _Part((), numbers=numbers, offsets=[offset for part in parts for offset in part.offsets])

    def take_unnoted(self, enclosing: Sequence[Key], count: int) -> _Part:
        """Return those of the first `count` values from outside steps that no step refers to, for `store`.

        The code may not emit them again, if it got them from a step's function by way of a queue.
        """
        with self._lock:
            later = self.count - count
            taken = self._unnoted - later - (self._replay.noted_values - self._noted)
            if enclosing or taken <= 0 or not self.is_live or self._unwritten:
                return _Part(())
            self._unnoted, self._gap_start = self._unnoted - taken, len(self._parts)
            end = len(self._outside) - later
            numbers = self._earlier_numbers[max(0, len(self._earlier_numbers) + end - taken) :]
            return _Part(
                (), numbers=numbers[:taken], offsets=self._outside[max(0, end - taken) : max(0, end)]
            )

    def store(self, part: _Part, *, is_outside: bool = False) -> Exchange[bytes]:
        """Wait until the values are in the stream, and return the note by which a later run can find them."""
        numbers, buffer = part.numbers, self._buffer
        if part.offsets and buffer is not None:
            last = max(part.offsets)
            while buffer.stored <= last:
                emit = buffer.request()
                # A cancelled attempt cannot emit, but must still save its step.
                if (
                    not emit.values
                    or (emitted := (yield BestEffort(request(emit), is_repeated=True))) is None
                ):
                    return b""
                buffer.acknowledge(emit, emitted)
            numbers = [*numbers, *(buffer.start + offset for offset in part.offsets)]
        with self._lock:
            return pack_note(numbers, self._late.pauses if is_outside else None) if numbers else b""

    def follow(self, key: Key, child_id: bytes, enclosing: Sequence[Key]) -> Exchange[None]:
        """Make a child's values part of the pass, until the call has ended or is taken back."""
        self.is_used = True
        yield from self._load()
        with self._lock:
            part = self._add(
                _Part((*enclosing, key), child_id=child_id, copied=self._follows.get(child_id, 0))
            )
            self._gap_start = len(self._parts)
            # One that a replay comes to, and that the last run did not wait for, is in the stream already.
            is_written = self._is_continuing and key in self._replay.saved and child_id not in self._follows
            if not is_written or self._has_passed_awaited():
                self._followed[key] = part

    def end_following(self, key: Key) -> Exchange[None]:
        """Add the last values of a child that has completed."""
        with self._lock:
            part = self._followed.pop(key, None)
            self._parts_of.pop(key, None)
            # The step around the call will refer to the values, so they must be written by then.
            if part is not None and not self.is_live and (self._is_continuing or len(part.steps) > 1):
                self._end_replay()
            if part is not None and self.is_live and part not in self._unwritten:
                self._unwritten.append(part)
        yield from self.write()

    # The replay

    def repeat(self, step: Step, enclosing: Sequence[Key]) -> None:
        """Add the values that a saved step has emitted."""
        if step.emitted:
            with self._lock:
                self.is_used = True
                part = self._add(_Part((*enclosing, STREAM), numbers=unpack_note(step.emitted)))
                if self.is_live and not self._is_continuing:
                    self._unwritten.append(part)
                elif self._has_restored:
                    self._move_restored_after(part.numbers[0])

    def _move_restored_after(self, number: int) -> None:
        """Keep the order of a late branch: its step may precede values that another's note has restored."""
        for part in [part for part in self._parts if part.is_restored and not part.is_void]:
            if part.numbers and (later := part.numbers[bisect_left(part.numbers, number) :]):
                del part.numbers[-len(later) :]
                self._add(_Part((), numbers=later, is_restored=True))
                self._gap_start = len(self._parts)

    async def on_replayed(self, op: Operation, step: Step) -> None:
        """If the code has emitted fewer values on its way to a saved step than it once did, restore those."""
        if op.key.kind == STEP and self._replay.has_steps_inside(op.key):
            self._passed_outer.append(op.key)
        if op.enclosing or not self._replay.noted_values:
            return
        with self._lock:
            noted, last = self._noted, first_of_note(step.emitted_before) if step.emitted_before else -1
            has_restored = self._pass_notes(lambda note: first_of_note(note) <= last)
            if has_restored and (self._has_caught_up or self._late.is_past):  # another branch has gone ahead
                self._stand_still(op)
            self._gap_start = len(self._parts)
            if self._noted > noted and self._expects_all:
                self._restore_unnoted()
        await self.await_late_values(op, is_last=False, must_finish=True)

    def _pass_notes(self, is_due: Callable[[bytes], bool]) -> bool:
        """Pass notes oldest first, also those of skipped steps. Return whether that has restored values."""
        if self._unpassed_notes is None:
            self._unpassed_notes = sorted(self._notes(), key=first_of_note, reverse=True)
        numbers: list[int] = []
        while self._unpassed_notes and is_due(self._unpassed_notes[-1]):
            self._late.expect(note := self._unpassed_notes.pop())
            numbers += (passed := unpack_note(note))
            self._noted, self._unnoted = self._noted + len(passed), self._unnoted - len(passed)
        if is_short := self._unnoted < 0:
            self._restore(numbers, -self._unnoted)
        return is_short

    def _restore(self, numbers: list[int], missing: int) -> None:
        """Replace the run's own values since the last saved step by the last of these. Call with the lock."""
        later = self._parts[self._gap_start :]
        own = [part for part in later if not part.steps]
        count = sum(len(part.values or part.numbers or part.offsets) for part in own) + missing
        for part in own:
            part.is_void = True
        self.is_used = self._has_restored = True
        self._unnoted, self._restored = self._unnoted + missing, self._restored + count
        self._parts.insert(self._gap_start, restored := _Part((), numbers=numbers[-count:], is_restored=True))
        if self.is_live and not self._is_continuing:
            self._needs_marker |= bool(later)
            self._unwritten.append(restored)

    def _restore_unnoted(self) -> None:
        """The same for the last values of the run that this one continues, once it is past all the notes."""
        unnoted = self._earlier_numbers[self._noted :]
        if self._noted == self._replay.noted_values and self._unnoted < len(unnoted):
            self._restore(unnoted, len(unnoted) - self._unnoted)

    async def on_passed(self, op: Operation, *, is_new: bool) -> None:
        """Note that a wait has its outcome. is_new: no earlier run can have gone on from it."""
        must_finish = op.key.kind == CALL
        # Another branch may have emitted in the last run, and not yet in this one.
        if not (self._is_loaded or self._has_looked) and (op.enclosing or not op.is_alone):
            await op.run(self._load_if_streamed(), must_finish=must_finish)
        if self._has_restored or self._is_continuing:
            is_last = is_new or self._checksum(op.key) in self._awaited
            await self.await_late_values(op, is_last=is_last, must_finish=must_finish)
        self._pass(op.key, is_new=is_new)

    def on_blocked(self, key: Key, enclosing: Sequence[Key]) -> None:
        """Note that a wait ends the run. The steps around it will be called again."""
        self._blocked.append(key)
        self._pass(key, is_new=False)
        self._can_continue &= not any(each in self._parts_of for each in enclosing)

    def _pass(self, key: Key, *, is_new: bool) -> None:
        if self._delivery.saved_steps:
            self._passed.add(key)
            self._has_caught_up |= is_new or self._checksum(key) in self._awaited

    def _load(self, *, is_optional: bool = False) -> Exchange[None]:
        """is_optional: a cancelled attempt goes on without it, since the code has finished work to see."""
        if self._is_loaded:
            return
        yield from self._replay.load()
        asking = request(Emit(self._delivery.task_id, self._delivery.token))
        if (emitted := (yield BestEffort(asking, is_repeated=True) if is_optional else asking)) is None:
            return
        waits, note = Checkpoint.unpack(emitted.checkpoint) if emitted.checkpoint else ((), pack_note(()))
        numbers = unpack_note(note)
        values = yield from self._read_plain(numbers)
        with self._lock:
            if not self._is_loaded:  # another branch may have been faster
                self._awaited, self._earlier_numbers, self._earlier_values = frozenset(waits), numbers, values
                self._is_continuing = bool(waits)
                self._follows = dict(emitted.follows) if waits else {}
                self._has_caught_up |= self._has_passed_awaited()
                self._is_loaded = True

    def _read_plain(self, numbers: Sequence[int]) -> Exchange[list[bytes]]:
        values = []
        for stored in (yield from self._reader.read(numbers)):
            if OFFLOADED_PREFIX in stored:
                values.append((yield from self._replay.download(STREAM, stored)))
                continue
            try:
                values.append(decrypt(stored, self._replay.encryption))
            except BadRequest as error:
                raise unreadable(STREAM, error) from None
        return values

    def _checksum(self, key: Key) -> int:
        return crc32(repr(tuple(self._replay.stored(key))).encode())

    def _has_passed_awaited(self) -> bool:
        if not self._awaited:
            return False
        passed = [*self._passed, *self._replay.inside(list(self._passed_outer))]
        return not self._awaited.isdisjoint(map(self._checksum, passed))

    def _may_be_repeated(self) -> bool:
        """Whether an earlier run has emitted more values outside steps than this one has so far."""
        if self._is_continuing:
            return len(self._replayed_values) < len(self._earlier_values)
        is_missing = self._restored > 0 and not self._late.is_past
        return is_missing or self._lacks_noted_values()

    def _lacks_noted_values(self) -> bool:
        return self._unnoted < self._replay.noted_values - self._noted

    def _end_replay(self) -> None:
        """Keep the stream if it has the pass so far. Call with the lock.

        No value is dropped for its content: the comparison only detects code that has emitted something else.
        """
        replayed, earlier = self._replayed_values, self._earlier_values
        self.is_live, self._replayed_values, self._earlier_values = True, [], []
        self._unwritten += self._early
        if not self._is_continuing:
            self._unwritten = list(self._parts)
        elif len(replayed) < len(earlier) and self._has_passed_awaited():
            self._restore_unnoted()
            self._needs_marker |= not Counter(replayed) <= Counter(earlier)
        elif replayed != earlier:
            self._needs_marker = True

    # Values that a branch emits late

    async def await_late_values(self, op: Operation, *, is_last: bool, must_finish: bool = False) -> None:
        """Stand still before the replay ends, if values are missing. is_last: it ends with `op`."""
        late = self._late
        if late.is_past or not (self._has_restored or self._is_continuing):
            return
        if op.is_overtaken:
            return  # its own branch may have the missing values
        await op.run(self._load(is_optional=True), must_finish=must_finish)
        await op.run(self._read_noted(), must_finish=must_finish)
        with self._lock:
            # After the last note, nothing would restore a value that was taken for a repeat.
            is_last |= not self._is_continuing and self._noted == self._replay.noted_values
            if late.is_replaying and is_last:
                self._pass_notes(lambda _: self._noted <= late.doubtful_position)
                self._stand_still(op)
        if not late.is_replaying:
            await op.hold(self._try_go_on, must_finish=must_finish)

    def _load_if_streamed(self) -> Exchange[None]:
        """Loading takes a commit, and this only a read."""
        self._has_looked = True
        page = yield BestEffort(request(ReadStream(self._delivery.task_id, STREAM_VALUES_MAX)))
        if page is not None and page.total:
            yield from self._load(is_optional=True)

    def _notes(self) -> list[bytes]:
        return [step.emitted_before for step in self._replay.saved.values() if step.emitted_before]

    def _read_noted(self) -> Exchange[None]:
        if self._has_restored and self._late.needs_values:
            numbers = sorted(number for note in self._notes() for number in unpack_note(note))
            noted = dict(zip(numbers, (yield from self._read_plain(numbers)), strict=True))
            with self._lock:
                if self._late.needs_values:  # another branch may have been faster
                    self._late.set_values(noted, self._earlier_values[len(numbers) :])

    def _stand_still(self, op: Operation) -> None:
        if self._earlier_values and (self._checksum(op.key) in self._awaited or self._has_passed_awaited()):
            self._late.expect_all(self._earlier_values, self._notes())
            self._expects_all = True
            self._restore_unnoted()
        self._late.stand_still(
            op.runner,
            (pause for note in self._notes() for pause in unpack_pauses(note)),
            # A handler that reads a queue is common, and each turn of a conversation would wait for it.
            awaits_handler=not self._is_continuing,
            knows_pauses=len(self._earlier_values) <= self._replay.noted_values,
        )

    def _try_go_on(self) -> bool:
        with self._lock:
            return self._late.try_go_on()

    def _is_late(self, plain: bytes) -> bool:
        late, branch = self._late, current_runner()
        if late.is_replaying and (self._has_caught_up or (self.is_live and not self._has_restored)):
            late.go_on()
        may_be_noted = self._noted < self._replay.noted_values
        if late.is_repeat(plain, branch, self._noted + self._unnoted, may_be_noted=may_be_noted):
            return True
        if late.may_be_repeat(plain, branch):
            self._replay.warn(
                "values_may_repeat",
                "a concurrent branch is emitting the same values as in an earlier run, too late for the"
                " replay to tell whether they are new, so readers get them again; emit them inside ctx.step",
            )
        return False

    # Writing

    @property
    def has_work(self) -> bool:
        if self.is_live:
            return self._needs_marker or bool(self._unwritten)
        return self.is_used and self._has_caught_up

    def write(self) -> Exchange[None]:
        """Bring the stream up to date, unless the run is still replaying. Branches may do so together."""
        yield from self._load()
        with self._lock:
            if not self.is_live and self._has_caught_up:
                self._end_replay()
        while self.is_live and (self._needs_marker or self._unwritten):
            yield from self._write_marker() if self._needs_marker else self._write_part()

    def _write_part(self) -> Exchange[None]:
        with self._lock:
            if not self._unwritten:
                return
            part, markers = self._unwritten[0], self._markers
            values, copied, is_restarted = part.values, part.copied, False
        if part.child_id and not part.is_void:
            values, copied, is_restarted = yield from read_child(part.child_id, copied)
        elif part.numbers and not part.is_void:
            values = yield from self._reader.read(part.numbers)
        with self._lock:
            if markers != self._markers or not self._unwritten or self._unwritten[0] is not part:
                return
            if is_restarted and part.copied and not part.is_void:
                self._needs_marker = True
                return
            del self._unwritten[0]
            part.values, part.numbers, part.copied = [], [], copied
            for value in () if part.is_void else values:
                self._append(part, value)
        if self._buffer is not None and self._buffer.is_full:
            yield from self._buffer.flush()

    def _write_marker(self) -> Exchange[None]:
        """Append a marker, and queue the whole pass after it."""
        with self._lock:
            markers = self._markers
            buffer = self._buffer = self._buffer or EmitBuffer(
                self._app, self._delivery, drops_checkpoint=True
            )
        try:
            acknowledge = yield from buffer.send_marker()
        except Unsupported:
            self._needs_marker = False
            self._replay.warn(
                "values_not_taken_back",
                "readers keep the values of a step that has failed, because that needs cluster version 4",
            )
            return
        with self._lock:
            if markers != self._markers:
                return
            acknowledge()
            self._markers, self._needs_marker, self._is_continuing = markers + 1, False, False
            self._outside, self._earlier_numbers, self._follows = [], [], {}
            for part in self._parts:
                if part.offsets and not part.child_id:
                    part.numbers = [buffer.start + offset for offset in part.offsets]
                part.offsets, part.copied = [], 0
            self._unwritten = [part for part in self._parts if not part.is_void]

    def close(self, *, has_returned: bool, is_waiting: bool) -> Exchange[None]:
        """Store the remaining values and, if the run ends in a wait, where the next one is to continue."""
        was_closed, self._is_closed = self._is_closed, True
        if was_closed or not self.is_used:
            return
        followed = [part for key, part in self._followed.items() if key in self._blocked][:WAITS_MAX]
        if has_returned or is_waiting:
            self._has_caught_up = True
            yield from self.write()
            self._unwritten += followed
            yield from self.write()
        buffer = self._buffer or EmitBuffer(self._app, self._delivery)
        yield from buffer.flush()
        # A late branch may not have come as far as it did before.
        reached = {part.child_id for part in self._parts}
        self._can_continue &= not self._lacks_noted_values() and self._follows.keys() <= reached
        if (
            is_waiting
            and self._blocked
            and (self._buffer or followed or self._follows or self._earlier_numbers)
        ):
            yield from self._save_checkpoint(buffer, tuple((part.child_id, part.copied) for part in followed))

    def _save_checkpoint(self, buffer: EmitBuffer, follows: tuple[tuple[bytes, int], ...]) -> Exchange[None]:
        note = pack_note([*self._earlier_numbers, *(buffer.start + offset for offset in self._outside)])
        checkpoint = Checkpoint(sorted(set(map(self._checksum, self._blocked))), note).pack()
        if self._can_continue or follows:
            try:
                yield request(
                    buffer.request()._replace(checkpoint=checkpoint * self._can_continue, follows=follows)
                )
            except Unsupported:
                self._replay.warn(
                    "child_not_followed",
                    "a call's values appear only once it has ended: stream=True needs cluster version 4",
                )

    def discard(self) -> None:
        if self._buffer is not None:
            self._buffer.discard()
