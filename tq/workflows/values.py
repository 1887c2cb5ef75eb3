"""Passes results between the tasks of a workflow by editing msgpack headers, without decoding any value."""

import msgpack

from tq.messages.workflows import AS_ARGUMENT
from tq.model.payloads import FAILURE_CLASS, Tag

_PAIR = 0x92
_FIXARRAY, _ARRAY_16, _ARRAY_32 = 0x90, 0xDC, 0xDD
_FIXARRAY_ITEMS_MAX = 15
_EMPTY_CALL = b"\x92\x90\x80"
_NIL = b"\xc0"


def as_value(result: bytes, *, is_raw: bool) -> bytes:
    """Return a task's result as one msgpack value."""
    value: bytes = msgpack.packb(result) if is_raw else result or _NIL
    return value


def failure_value(task_id: str, status: str, error: str, exception: bytes = b"") -> bytes:
    """Return the `TaskFailed` record that stands for a failed member in a group's result."""
    fields: dict[str, object] = {"task_id": task_id, "status": status, "error": error}
    if exception:
        fields["exception"] = exception
    value: bytes = msgpack.packb([msgpack.ExtType(Tag.OBJECT, FAILURE_CLASS), fields])
    return value


def array_header(items: int) -> bytes:
    header: bytes = msgpack.Packer().pack_array_header(items)
    return header


def is_call_payload(payload: bytes) -> bool:
    """Whether the payload is empty or begins like `[args, kwargs]`."""
    return _split_call(payload) is not None


def with_input(payload: bytes, input_mode: int, result: bytes, *, is_raw: bool) -> bytes:
    """Return the payload of a task that receives `result`. For AS_ARGUMENT it must be a call payload."""
    if input_mode != AS_ARGUMENT:
        return result
    call = _split_call(payload)
    assert call is not None, "the payload was validated when it was submitted"
    arguments, rest = call
    return b"".join((bytes((_PAIR,)), array_header(arguments + 1), as_value(result, is_raw=is_raw), rest))


def with_text_input(payload: bytes, input_mode: int, text: str) -> bytes:
    """Like `with_input`, for a string: a msgpack `str` as an argument, or UTF-8 as the payload."""
    value = msgpack.packb(text) if input_mode == AS_ARGUMENT else text.encode()
    return with_input(payload, input_mode, value, is_raw=False)


def first_argument_at(payload: bytes) -> int:
    """Return where the first positional argument of a call begins, or 0 if it has none."""
    arguments, start = _call_header(payload) or (0, 0)
    return start if arguments else 0


def _split_call(payload: bytes) -> tuple[int, bytes] | None:
    """Return the number of positional arguments and the bytes after their array's header."""
    payload = payload or _EMPTY_CALL
    header = _call_header(payload)
    return header and (header[0], payload[header[1] :])


def _call_header(payload: bytes) -> tuple[int, int] | None:
    """Return the number of positional arguments, and where their array's header ends."""
    if len(payload) < len(_EMPTY_CALL) or payload[0] != _PAIR:
        return None
    if 0 <= payload[1] - _FIXARRAY <= _FIXARRAY_ITEMS_MAX:
        return payload[1] - _FIXARRAY, 2
    end = {_ARRAY_16: 4, _ARRAY_32: 6}.get(payload[1])
    if end is None:
        return None
    arguments = int.from_bytes(payload[2:end], "big")
    return (arguments, end) if arguments < len(payload) - end else None
