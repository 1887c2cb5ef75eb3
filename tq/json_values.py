"""Converts JSON from REST, gRPC and the CLI to the msgpack that Python tasks decode."""

from __future__ import annotations

import json

import msgpack

from tq.errors import BadRequest
from tq.payloads import SCALARS


def parse_json(text: str | bytes, field: str) -> object:
    """Raises BadRequest naming `field`."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"{field}: is not JSON ({error})") from None


def pack_value(value: object, field: str) -> bytes:
    """Encode a parsed JSON value. Raises BadRequest naming `field`."""
    try:
        packed: bytes = msgpack.packb(value, default=_big_integer)
    except ValueError:
        raise BadRequest(f"{field}: is nested too deeply or is not valid Unicode") from None
    return packed


def pack_call(document: object, field: str) -> bytes:
    """Encode JSON arguments as `[args, kwargs]`, like `pack_value`.

    An array holds positional arguments, an object keyword arguments or `{"args": [...], "kwargs": {...}}`,
    and null none. Any other value is the only argument.
    """
    call: list[object] = [[] if document is None else [document], {}]
    if isinstance(document, list):
        call = document if list(map(type, document)) == [list, dict] else [document, {}]
    elif isinstance(document, dict):
        call = [document.get("args", []), document.get("kwargs", {})]
        if not document.keys() <= {"args", "kwargs"} or list(map(type, call)) != [list, dict]:
            call = [[], document]
    return pack_value(call, field)


def _big_integer(value: object) -> msgpack.ExtType:
    """The only JSON value that msgpack cannot encode is an integer beyond 64 bits."""
    return msgpack.ExtType(SCALARS[int].code, str(value).encode())
