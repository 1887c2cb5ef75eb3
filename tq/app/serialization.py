"""msgpack serialization of task arguments and results. Values are validated when they are encoded."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

import msgpack

from tq.errors import BadRequest, PayloadTooLarge
from tq.task import PAYLOAD_BYTES_MAX

DEPTH_MAX = 64
"""Depth limit of the search for an unserializable value. Deeper nesting is reported as a likely cycle."""
_PLAIN = (type(None), bool, float, str, bytes)


def pack_arguments(args: tuple[object, ...], kwargs: dict[str, object], *, of: str) -> bytes:
    """Encode a call to the task named `of` as msgpack `[args, kwargs]`. Tuples decode as lists.

    Raises BadRequest naming an unserializable argument, or PayloadTooLarge above 10 MiB.
    """
    try:
        packed = cast("bytes", msgpack.packb((args, kwargs)))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        named = [*((f"argument {n}", value) for n, value in enumerate(args, 1)), *kwargs.items()]
        raise BadRequest(f"{of}: {_first_problem(named) or error}") from error
    if len(packed) > PAYLOAD_BYTES_MAX:
        raise PayloadTooLarge(
            f"{of}: the arguments take {len(packed)} bytes, more than {PAYLOAD_BYTES_MAX}; "
            "store the data elsewhere and send a reference"
        )
    return packed


def unpack_arguments(payload: bytes) -> tuple[list[object], dict[str, object]]:
    """Decode the output of `pack_arguments`. Raises BadRequest for any other payload."""
    try:
        args, kwargs = cast("Any", _unpack(payload)) if payload else ((), {})
        if (
            isinstance(args, list | tuple)
            and isinstance(kwargs, dict)
            and all(type(k) is str for k in kwargs)
        ):
            return list(args), kwargs
    except (ValueError, TypeError):
        pass
    raise BadRequest(
        "the payload is not msgpack of [args, kwargs]; use a raw handler (app.handler) for other formats"
    )


def pack_result(value: object) -> bytes:
    """Encode a return value. Raises BadRequest if it is unserializable, or PayloadTooLarge above 10 MiB."""
    try:
        packed = cast("bytes", msgpack.packb(value))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise BadRequest(f"{_first_problem([('the result', value)]) or error}") from error
    return checked_result(packed)


def checked_result(result: object) -> bytes:
    """Validate a raw result. Raises BadRequest unless it is bytes, or PayloadTooLarge above 10 MiB."""
    if not isinstance(result, bytes | bytearray | memoryview):
        raise BadRequest(f"the result is {type(result).__name__}; a raw handler returns bytes")
    if len(result) > PAYLOAD_BYTES_MAX:
        raise PayloadTooLarge(
            f"the result takes {len(result)} bytes, more than {PAYLOAD_BYTES_MAX}; "
            "store it elsewhere and return a reference"
        )
    return bytes(result)


def unpack_result(result: bytes) -> object:
    """Decode the output of `pack_result`. Raises BadRequest for any other bytes."""
    try:
        return _unpack(result)
    except (ValueError, TypeError) as error:
        raise BadRequest("the result is not msgpack; pass is_raw=True for a raw handler's result") from error


def _unpack(data: bytes) -> object:
    try:
        return cast("object", msgpack.unpackb(data, strict_map_key=False))
    except TypeError:
        # A tuple key was decoded as a list, which is unhashable.
        return cast("object", msgpack.unpackb(data, strict_map_key=False, object_pairs_hook=_with_tuple_keys))


def _with_tuple_keys(pairs: list[tuple[object, object]]) -> dict[object, object]:
    return {_as_key(key): value for key, value in pairs}


def _as_key(key: object) -> object:
    return tuple(map(_as_key, key)) if isinstance(key, list) else key


def _first_problem(named: list[tuple[str, object]]) -> str:
    for name, value in named:
        for problem in _problems(name, value, DEPTH_MAX):
            return problem
    return ""


def _problems(path: str, value: object, depth_left: int) -> Iterator[str]:
    if isinstance(value, _PLAIN):
        return
    if depth_left == 0:
        yield f"{path} is nested more than {DEPTH_MAX} deep or contains itself"
    elif isinstance(value, int):
        if not -(2**63) <= value < 2**64:
            yield f"{path} is an integer of more than 64 bits; send it as a string"
    elif isinstance(value, list | tuple):
        for position, item in enumerate(value):
            yield from _problems(f"{path}[{position}]", item, depth_left - 1)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _problems(f"a key of {path}", key, depth_left - 1)
            yield from _problems(f"{path}[{key!r}]", item, depth_left - 1)
    else:
        yield (
            f"cannot serialize {path} ({type(value).__name__}); "
            "use None, bool, int, float, str, bytes, list, tuple or dict"
        )
