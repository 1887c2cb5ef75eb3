"""Checks plain data against plain annotations, for an installation without pydantic."""

import inspect
from base64 import b64decode
from collections import abc
from contextlib import suppress
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from tq.errors import BadRequest

_SCALARS = (NoneType, bool, int, float, str, bytes)
_LISTS = (list, abc.Sequence, abc.Collection, abc.Iterable)
_MAPS = (dict, abc.Mapping, abc.MutableMapping)


class NeedsPydantic(BadRequest):
    """Raised if a value must be converted to a class, which needs pydantic."""


def convert_plain(name: str, hint: Any, value: Any) -> Any:
    """Return the value if it fits, with integers as floats where those are wanted. Raises BadRequest."""
    hint = NoneType if hint is None else hint
    origin, args = get_origin(hint) or hint, get_args(hint)
    if hint in (Any, object) or (origin is Literal and value in args):
        return value
    if origin is Annotated:
        return convert_plain(name, args[0], value)
    if origin in (Union, UnionType):
        return _convert_union(name, hint, value)
    if origin in _LISTS and isinstance(value, list):
        return [
            convert_plain(f"{name}.{at}", args[0] if args else Any, each) for at, each in enumerate(value)
        ]
    if origin is tuple and isinstance(value, list | tuple):
        return _convert_tuple(name, args, value)
    if origin in _MAPS and isinstance(value, dict):
        keys, items = args or (Any, Any)
        return {
            convert_plain(name, keys, k): convert_plain(f"{name}.{k}", items, v) for k, v in value.items()
        }
    if hint is float and type(value) is int:
        return float(value)
    if hint is bytes:
        value = value.encode() if isinstance(value, str) else _bytes_of(name, value)
    if type(value) is origin and (not args or origin in (set, frozenset)):
        return value
    shown = inspect.formatannotation(hint)
    if origin in (*_SCALARS, *_LISTS, *_MAPS, tuple, Literal):
        raise BadRequest(f"invalid argument {name}: expected {shown}, not {type(value).__name__}")
    raise NeedsPydantic(f"converting {name} to {shown} needs pydantic; pip install pydantic")


def _convert_tuple(name: str, args: tuple[Any, ...], value: Any) -> tuple[Any, ...]:
    hints = args if args and ... not in args else [args[0] if args else Any] * len(value)
    if len(hints) != len(value):
        raise BadRequest(f"invalid argument {name}: expected {len(hints)} items, not {len(value)}")
    return tuple(convert_plain(f"{name}.{at}", hints[at], each) for at, each in enumerate(value))


def _convert_union(name: str, hint: Any, value: Any) -> Any:
    """Convert a value to a member of a union.

    An exact match comes first, so that `float | int` leaves an integer as it is.
    """
    missing: NeedsPydantic | None = None
    for member in sorted(get_args(hint), key=lambda member: member is not type(value)):
        with suppress(BadRequest):
            try:
                return convert_plain(name, member, value)
            except NeedsPydantic as error:
                missing = error
    raise missing or BadRequest(f"invalid argument {name}: expected {hint}, not {type(value).__name__}")


def _bytes_of(name: str, value: Any) -> Any:
    try:
        return from_base64(value)
    except ValueError as error:
        raise BadRequest(f"invalid argument {name}: {error}") from None


def from_base64(value: Any) -> Any:
    """Accept `{"base64": "..."}`, the form in which tq displays bytes. A string stands for its UTF-8."""
    if isinstance(value, dict) and value.keys() == {"base64"} and isinstance(value["base64"], str):
        return b64decode("".join(value["base64"].split()), validate=True)
    return value
