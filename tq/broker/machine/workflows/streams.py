"""Stores the values that a task emits, passes them on to a caller that waits, and deletes them with it."""

from tq.broker.machine.commands import AppendValues
from tq.broker.machine.effects import StreamExtended
from tq.broker.machine.old_data import EMPTY_RESTART_VERSION
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.owners import durable_of, find_leased
from tq.broker.machine.workflows.rows import Segment, Stream
from tq.broker.machine.workflows.waits import wake
from tq.errors import BadRequest, PayloadTooLarge, TqError
from tq.messages import Emitted
from tq.messages.streams import CONTINUED
from tq.model.limits import STREAM_BYTES_MAX, STREAM_VALUES_MAX

FORWARD_BYTES_MAX = 4 * 1024 * 1024
"""The most bytes that one log entry copies from children's streams to their callers' streams.

Beyond it the callers are woken, and copy the rest themselves.
"""
FORWARD_PAGE_BYTES, FORWARD_VALUE_BYTES = 2 * 1024, 256
"""The overhead that each copied page and value counts as, which bounds the rows read and written."""


def append_values(state: MachineState, command: AppendValues) -> Emitted | TqError:
    task = find_leased(state, command.task_id, command.token)
    if isinstance(task, TqError):
        return task
    stream = state.workflows.stream(task.seq)
    stored = stream.items - stream.start if stream.token == command.token else 0
    if command.offset > stored:
        return BadRequest(f"offset is {command.offset}, but this attempt has stored only {stored} values")
    values = command.values[stored - command.offset :]
    if command.is_restart:
        if command.values or not command.offset:
            return BadRequest("is_restart must follow values of this attempt, and has none of its own")
        if command.offset == stored:
            if refusal := _check_limits(stream, (b"",)):
                return refusal
            marked = _add_segment(state, task.seq, stream, Segment(task.attempts, ()))
            stream = _write(state, task.seq, marked._replace(checkpoint=b"", follows=()))
            _forward(state, task)
    elif values or command.checkpoint or command.follows or _restarts_empty(state, stream, command):
        if refusal := _check_limits(stream, values):
            return refusal
        durable_of(state, task)  # only an owner's rows are deleted with it
        if command.drops_checkpoint:
            stream = stream._replace(checkpoint=b"")
        is_restarted = stream.is_restarted_by(command.token)
        if stream.token != command.token:
            stream = stream._replace(token=command.token, start=stream.items + is_restarted)
        if values or is_restarted:
            stream = _add_segment(state, task.seq, stream, Segment(task.attempts * is_restarted, values))
        stream = _write(
            state, task.seq, stream._replace(checkpoint=command.checkpoint, follows=command.follows)
        )
        _forward(state, task)
    return Emitted(stream.start, stream.checkpoint, stream.follows, stream.inherited)


def _restarts_empty(state: MachineState, stream: Stream, command: AppendValues) -> bool:
    is_first = stream.token != command.token
    return command.drops_checkpoint and is_first and state.version >= EMPTY_RESTART_VERSION


def follow_children(state: MachineState, task: LiveTask) -> None:
    """Append to a newly suspended task's stream what its children have emitted since it last copied."""
    for child_id, _ in state.workflows.stream(task.seq).follows:
        if (child := state.live_tasks.get(child_id)) is not None:
            _forward(state, child)


def _forward(state: MachineState, task: LiveTask) -> None:
    """Copy a task's new values to the streams of its callers, for calls with `stream=True`."""
    child: LiveTask | None = task
    while child is not None:
        child = _copy_to_caller(state, child)


def _copy_to_caller(state: MachineState, child: LiveTask) -> LiveTask | None:
    """Append a child's new values to the stream of a caller that follows it. Return the caller if it did.

    A caller that runs copies them itself, since it numbers its values. So does one whose child has restarted:
    it must emit all its values again.
    """
    table, member = state.workflows, None if child.extras is None else child.extras.member
    caller = None if member is None else state.live_tasks.get(member.parent_id)
    if member is None or caller is None or caller.lease is not None:
        return None
    stream = table.stream(caller.seq)
    copied = dict(stream.follows).get(child.task_id)
    if copied is None or copied >= (own := table.stream(child.seq)).items:
        return None
    has_room = table.forwarded_bytes < FORWARD_BYTES_MAX
    page = table.items(child.seq, own, copied) if has_room else Segment(0, ())
    table.forwarded_bytes += FORWARD_PAGE_BYTES + sum([FORWARD_VALUE_BYTES + len(one) for one in page.values])
    if page.restarted_attempt or copied + len(page.values) < own.items or _check_limits(stream, page.values):
        wake(state, table.durable(caller.seq), member.position)
        return None
    follows = tuple((dict(stream.follows) | {child.task_id: own.items}).items())
    _write(state, caller.seq, _add_segment(state, caller.seq, stream, page)._replace(follows=follows))
    state.effects.append(StreamExtended(caller.task_id))
    return caller


def _check_limits(stream: Stream, values: tuple[bytes, ...]) -> PayloadTooLarge | None:
    size = stream.value_bytes + sum(map(len, values))
    if stream.items + len(values) <= STREAM_VALUES_MAX and size <= STREAM_BYTES_MAX:
        return None
    return PayloadTooLarge(
        f"a task can emit {STREAM_VALUES_MAX:,} values and {STREAM_BYTES_MAX:,} bytes in all its attempts;"
        " store larger output elsewhere and emit references"
    )


def _add_segment(state: MachineState, seq: int, stream: Stream, segment: Segment) -> Stream:
    state.workflows.rows[rows.segment_key(seq, stream.segments)] = rows.pack(segment)
    state.workflows.rows[rows.segment_start_key(seq, stream.segments)] = rows.pack_small(stream.items)
    return stream._replace(
        items=stream.items + len(segment.values) + (segment.restarted_attempt > 0),
        value_bytes=stream.value_bytes + sum(map(len, segment.values)),
        segments=stream.segments + 1,
    )


def _write(state: MachineState, seq: int, stream: Stream) -> Stream:
    state.workflows.rows[rows.stream_key(seq)] = rows.pack_stream(stream)
    return stream


def drop_checkpoint(state: MachineState, seq: int) -> None:
    """Drop the checkpoint of a task that starts over. The stream stays, so that its readers can resume."""
    stream = state.workflows.stream(seq)
    if stream.checkpoint or stream.follows or stream.inherited:
        _write(state, seq, stream._replace(checkpoint=b"", follows=(), inherited=0))


def rewind_round(state: MachineState, seq: int) -> None:
    """Reset the stream of a task that is retried from a step.

    The values from before its last `continue_as_new` stay.
    """
    stream = state.workflows.stream(seq)
    if stream.checkpoint or stream.follows:
        _write(state, seq, stream._replace(checkpoint=b"", follows=()))


def begin_round(state: MachineState, seq: int, token: int) -> None:
    """Keep a stream's values when its task continues as new, so that the new values follow them.

    Values that a failed attempt left, and that this one has not repeated, are not kept.
    """
    stream = state.workflows.stream(seq)
    if stream.token and not stream.is_restarted_by(token):
        checkpoint = CONTINUED if stream.checkpoint else b""
        _write(state, seq, stream._replace(checkpoint=checkpoint, follows=(), inherited=stream.items))


def delete_segments(state: MachineState, seq: int, limit: int) -> tuple[int, bool]:
    """Delete up to `limit` segments. Return how many, and whether the stream is gone."""
    table = state.workflows
    stream = table.stream(seq)
    left = max(0, stream.segments - limit)
    for number in range(left, stream.segments):
        table.rows[rows.segment_key(seq, number)] = table.rows[rows.segment_start_key(seq, number)] = None
    if left:
        _write(state, seq, stream._replace(segments=left))
    elif stream.token:
        table.rows[rows.stream_key(seq)] = None
    return stream.segments - left, not left


HANDLERS: CommandHandlers = {AppendValues: append_values}
