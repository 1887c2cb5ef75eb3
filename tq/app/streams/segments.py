"""A run's *pass*: the values that one uninterrupted run would have emitted so far. It does no I/O."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field

from tq.app.steps.keys import STREAM, Key


@dataclass(eq=False, slots=True)
class Segment:
    """Consecutive values that a run has emitted in the same steps.

    Until they are written, one of four fields says where they are.

    steps: those that it was emitted in, outermost first.
    values, child_id: the values themselves, or the child whose stream has them.
    inherited: they are the first items of the task's own stream; see `Emitted`.
    numbers: the item numbers at which the task's own stream has the values from before the last marker.
    copied: how many items of the child's stream have been written.
    offsets: where the values were written, counted from this attempt's first item.
    failed_depth: how many of `steps` have lost the values, because the innermost of those has failed.
    """

    steps: Sequence[Key] = ()
    values: list[bytes] = field(default_factory=list)
    numbers: list[int] = field(default_factory=list)
    child_id: bytes = b""
    copied: int = 0
    inherited: int = 0
    offsets: list[int] = field(default_factory=list)
    is_removed: bool = False
    failed_depth: int = 0


class Pass:
    """The values that one uninterrupted run would have emitted so far, as a list of segments.

    The caller holds the emitter's lock.

    is_used: the run has emitted a value, or has come to a saved step or a call that has any.
    restored: the segments that stand for values which an earlier run emitted outside steps and this has not.
    by_step: the segments of each step or call in progress.
    streaming: the segment of each call whose child may have more values.
    """

    def __init__(self) -> None:
        self.is_used = False
        self.segments: list[Segment] = []
        self.restored: list[Segment] = []
        self.by_step: dict[Key, list[Segment]] = {}
        self.streaming: dict[Key, Segment] = {}
        self._sealed = 0

    def add(self, segment: Segment) -> Segment:
        self.is_used = True
        self.segments.append(segment)
        for key in segment.steps:
            self.by_step.setdefault(key, []).append(segment)
        return segment

    def inherit(self, items: int) -> None:
        """Start with the stream's `items` from before the task continued as new."""
        self.segments.insert(0, Segment((STREAM,), inherited=items))
        self._sealed += 1

    def seal(self) -> None:
        """Keep the segments so far from being extended or replaced, as when a saved step follows them."""
        self._sealed = len(self.segments)

    def tail(self, steps: Sequence[Key], *, is_written: bool) -> Segment:
        """Return the segment to which the next value in these steps is appended, and create it if needed.

        is_written: the value is written to the stream at once.
        """
        if len(self.segments) > self._sealed:
            last = self.segments[-1]
            is_alike = last.steps == steps and (last.offsets if is_written else last.values)
            if is_alike and not (last.child_id or last.is_removed):
                return last
        return self.add(Segment(steps))

    def take_back(self, key: Key) -> bool:
        """Remove the values that a failed or cancelled step or call has emitted.

        Return whether any of them has been written to the stream.
        """
        self.streaming.pop(key, None)
        segments = self.by_step.pop(key, ())
        for segment in segments:
            segment.is_removed = True
            segment.failed_depth = max(segment.failed_depth, segment.steps.index(key) + 1)
        return any(segment.offsets or segment.copied for segment in segments)

    def end_step(self, key: Key) -> Segment:
        """Return the values of a step that has returned, without those of the failed steps inside it."""
        own = Segment()
        for segment in self.by_step.pop(key, ()):
            if segment.failed_depth <= segment.steps.index(key):
                own.numbers += segment.numbers
                own.offsets += segment.offsets
        return own

    def restore(self, numbers: list[int], missing: int) -> tuple[Segment, int]:
        """Replace the latest values from outside steps with an earlier run's, which has `missing` more of
        them.

        Only the segments after the last `seal` are replaced. Returns the new segment and its number of
        values.

        numbers: the item numbers of the earlier values, of which the last are used.
        """
        count = missing
        for segment in self.segments[self._sealed :]:
            if not segment.steps:
                segment.is_removed = True
                count += len(segment.values or segment.numbers or segment.offsets)
        restored = Segment(numbers=numbers[-count:])
        self.is_used = True
        self.segments.insert(self._sealed, restored)
        self.restored.append(restored)
        return restored, count

    def move_restored_after(self, number: int) -> None:
        """Move an earlier run's values, from item `number` on, to the end, behind a step that preceded
        them.
        """
        for segment in [each for each in self.restored if not each.is_removed]:
            if later := segment.numbers[bisect_left(segment.numbers, number) :]:
                del segment.numbers[-len(later) :]
                self.restored.append(self.add(Segment(numbers=later)))
                self.seal()
