"""Stores the values that a task emits, and deletes them with it."""

from __future__ import annotations

from tq.broker.machine.commands import AppendValues
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.owners import durable_of, find_leased
from tq.broker.machine.workflows.rows import Segment, Stream
from tq.errors import BadRequest, PayloadTooLarge, TqError
from tq.limits import STREAM_BYTES_MAX, STREAM_VALUES_MAX
from tq.messages import Emitted


def append_values(state: MachineState, command: AppendValues) -> Emitted | TqError:
    task = find_leased(state, command.task_id, command.token)
    if isinstance(task, TqError):
        return task
    stream = state.workflows.stream(task.seq)
    stored = stream.items - stream.start if stream.token == command.token else 0
    if command.offset > stored:
        return BadRequest(f"offset is {command.offset}, but this attempt has stored only {stored} values")
    values = command.values[stored - command.offset :]
    if values or command.checkpoint:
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
        stream = _write(state, task.seq, stream._replace(checkpoint=command.checkpoint))
    return Emitted(stream.start, stream.checkpoint)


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
    state.workflows.rows[rows.stream_key(seq)] = rows.pack(stream)
    return stream


def drop_checkpoint(state: MachineState, seq: int) -> None:
    """Call when a task starts over. The stream stays, so that its readers can resume."""
    stream = state.workflows.stream(seq)
    if stream.checkpoint:
        _write(state, seq, stream._replace(checkpoint=b""))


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
