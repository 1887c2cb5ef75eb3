"""Messages of streams: the values that a task emits while it runs.

A stream is a sequence of *items*, numbered from 0. An item is a value or a restart marker, after which a new
attempt emits its values from the beginning.
"""

from typing import Annotated, NamedTuple, TypeAlias

from tq.model import limits
from tq.model.bounds import Bounds, Columns, LongText, Since, Uuid
from tq.model.task import COMPLETED

StreamNote: TypeAlias = Annotated[bytes, Bounds(0, limits.STREAM_NOTE_BYTES_MAX)]
_Value: TypeAlias = Annotated[bytes, Bounds(1, limits.STREAM_VALUE_BYTES_MAX)]
_Follow: TypeAlias = Annotated[tuple[Uuid, int], Columns("child_id", "copied")]
_SINCE_4 = Since(4, cluster_version=4)


CONTINUED = b"\xc0"
"""The checkpoint that replaces a stream's own when its task continues as new."""


class Emit(NamedTuple):
    """Append msgpack values to a running task's stream. `token` is its lease's.

    offset: how many values this attempt has sent before these. Those that are stored already are skipped.
    checkpoint: the attempt is about to wait, and the next one will not repeat its values. That one continues
    the stream without a restart marker. The broker does not interpret the bytes.
    drops_checkpoint: this attempt repeats the earlier values after all, so a marker precedes its first.
    is_restart: append only a marker, after values of this attempt. It counts in the offsets that follow.
    follows: the attempt is about to wait for these children, and has copied this many items of their streams.
    While it waits, the broker appends their further values, or wakes it to do so itself.
    """

    task_id: Uuid
    token: int
    offset: Annotated[int, Bounds(0, limits.STREAM_VALUES_MAX)] = 0
    values: Annotated[tuple[_Value, ...], Bounds(0, limits.EMIT_VALUES_MAX)] = ()
    checkpoint: StreamNote = b""
    drops_checkpoint: bool = False
    is_restart: Annotated[bool, _SINCE_4] = False
    follows: Annotated[tuple[_Follow, ...], Bounds(0, limits.WAITS_MAX), _SINCE_4] = ()


class Emitted(NamedTuple):
    """The state of a task's stream after an append.

    start: the number of the attempt's first value, once it has one.
    checkpoint, follows: the latest, unless an attempt has appended values since.
    inherited: the items from before the task last continued as new. After a marker, their values come first.
    """

    start: int
    checkpoint: bytes = b""
    follows: Annotated[tuple[_Follow, ...], Since(4)] = ()
    inherited: Annotated[int, Since(5)] = 0


class ReadStream(NamedTuple):
    """Get the items after the first `after`, waiting up to `wait_ms` for one or for the task to end."""

    task_id: Uuid
    after: int = 0
    wait_ms: Annotated[int, Bounds(0, limits.GET_WAIT_MS_MAX)] = 0


class StreamPage(NamedTuple):
    """Consecutive items of a stream.

    total: the items in the whole stream so far.
    state, progress: those of the task.
    restarted_attempt: if not 0, the first item is a restart marker, and this attempt emitted the `values`.
    """

    total: int
    state: int
    restarted_attempt: int = 0
    values: tuple[bytes, ...] = ()
    progress: Annotated[tuple[int, LongText], Columns("permille", "text")] | None = None

    @property
    def item_count(self) -> int:
        return len(self.values) + (self.restarted_attempt > 0)

    def is_last(self, after: int) -> bool:
        """Whether this is the stream's last page: the task has ended, and no item follows.

        `after` is that of the request.
        """
        return self.state >= COMPLETED and after + self.item_count >= self.total
