"""Encoding of messages into frames."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, get_type_hints

import msgpack

from tq import messages
from tq.bounds import Since, marker_of
from tq.errors import BadRequest, TqError
from tq.messages import Push, Reply, Request
from tq.protocol.events import HelloReceived, Welcomed
from tq.protocol.frames import frame
from tq.protocol.operations import TYPE_OF, FrameType
from tq.protocol.records import Record
from tq.protocol.schemas import schema_of
from tq.task import TaskSpec, TaskView

_ACK = FrameType.ACK
_VIEW = schema_of(TaskView)
_ROWS_OF: dict[type[Any], Record] = {
    messages.Submit: schema_of(TaskSpec, is_request=True),
    messages.Settle: schema_of(messages.SettleItem, is_request=True),
    messages.Deliver: schema_of(messages.Delivery),
    messages.Claimed: schema_of(messages.Delivery),
    messages.TaskEnded: _VIEW,
    messages.TaskPage: _VIEW,
    messages.SearchPage: _VIEW,
    messages.DeadLetters: schema_of(messages.DeadLetterGroup),
    messages.Failures: schema_of(messages.Failure),
    messages.Watching: _VIEW,
    messages.Workers: schema_of(messages.WorkerView),
}
"""Messages whose first field is a list of rows that are worth trimming."""


class Encoder:
    """Encodes messages. Not thread-safe, but connections on one thread may share it."""

    def __init__(self) -> None:
        self._packer = _new_packer()

    def request(self, request_id: int, request: Request) -> bytes:
        """Raises BadRequest when a field cannot be encoded at all."""
        return self._frame(TYPE_OF[type(request)], (request_id, *_trimmed(request)))

    def reply(self, request_id: int, reply: Reply) -> bytes:
        return self._frame(_ACK, (request_id, *_trimmed(reply)))

    def error_reply(self, request_id: int, error: TqError) -> bytes:
        return self._frame(FrameType.NACK, (request_id, *_error_fields(error)))

    def push(self, push: Push) -> bytes:
        return self._frame(TYPE_OF[type(push)], _trimmed(push))

    def hello(self, hello: HelloReceived) -> bytes:
        return self._frame(FrameType.HELLO, hello if hello.namespace else hello[:-1])

    def welcome(self, welcome: Welcomed) -> bytes:
        return self._frame(FrameType.WELCOME, welcome if welcome.namespace else welcome[:-1])

    def close(self, error: TqError | None) -> bytes:
        return self._frame(FrameType.CLOSE, _error_fields(error) if error else ("",))

    def _frame(self, frame_type: FrameType, values: tuple[object, ...]) -> bytes:
        try:
            body: bytes = self._packer.pack(values)
        except (TypeError, ValueError, OverflowError) as error:
            self._packer = _new_packer()
            raise BadRequest(f"a field cannot be encoded: {error}") from error
        if len(body) > _PACKER_BYTES_KEPT_MAX:
            self._packer = _new_packer()
        return frame(frame_type, body)


_PACKER_BYTES_KEPT_MAX = 256 * 1024
"""A packer's buffer never shrinks, so the packer is replaced after a body larger than this."""


def buffer_option(size: int) -> dict[str, int]:
    """Return the keyword that sets a packer's initial buffer. msgpack 1.0 has none, and allocates 1 MiB."""
    return {"buf_size": size} if msgpack.version >= (1, 1) else {}


def _new_packer() -> msgpack.Packer:
    return msgpack.Packer(**buffer_option(16 * 1024))


def _error_fields(error: TqError) -> tuple[object, ...]:
    return (error.code, str(error.outcome), error.text, error.retry_after_ms, error.leader)


def _trimmed(value: tuple[Any, ...]) -> tuple[Any, ...]:
    """Omit trailing defaults from rows. All rows keep the same width, for the decoder's fast path."""
    if type(value) is TaskView:
        return value[: _width([value], _VIEW)]
    record = _ROWS_OF.get(type(value))
    if record is None and type(value) is messages.SetSchedule:
        name, task, *timing = _trimmed(value.schedule)
        return ((name, task[: _width([task], _ROWS_OF[messages.Submit])], *timing),)
    for width, unset in _short_forms(value.__class__):
        if value[width:] == unset:
            value = value[:width]
            break
    if record is None:
        return (_trimmed(value[0]), *value[1:]) if value and type(value[0]) is messages.StepRef else value
    width = _width(value[0], record)
    return ([row[:width] for row in value[0]], *value[1:])


@cache
def _short_forms(cls: type[Any]) -> tuple[tuple[int, tuple[object, ...]], ...]:
    """Return each width at which a message may be cut, and the defaults of the fields after it.

    These are its widths in earlier protocol versions, and that with its first hint, which is usually set.
    """
    markers = [marker_of(hint, Since) for hint in get_type_hints(cls, include_extras=True).values()]
    added = [position for position, since in enumerate(markers) if since]
    first = markers[added[0]] if added else None
    versions = [since.version if since else 0 for since in markers]
    widths = sorted(
        {*added[: 2 if first and first.is_hint else 1], *(versions.index(versions[at]) for at in added)}
    )
    return tuple(
        (width, tuple(cls._field_defaults[name] for name in cls._fields[width:])) for width in widths
    )


def _width(rows: Sequence[tuple[Any, ...]], record: Record) -> int:
    """Return the smallest width that keeps every non-default field."""
    width, tails = record.width_min, record.tails
    for row in rows:
        while row[width:] != tails[width]:
            width += 1
    return width
