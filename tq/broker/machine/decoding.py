"""Rebuilds named tuples from the plain tuples that msgpack returns, by their annotations.

Nothing is validated. A logged or stored row was checked when it was accepted, perhaps against other limits.
"""

from collections.abc import Callable
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints


def row_decoder[T](cls: type[T]) -> Callable[[tuple[Any, ...]], T]:
    """Return the decoder of a NamedTuple. Fields added since a row was written take their defaults."""
    decoders = enumerate(map(_field_decoder, get_type_hints(cls).values()))
    nested = [(position, decode) for position, decode in decoders if decode is not None]

    def decode_row(row: tuple[Any, ...]) -> T:
        for position, decode in nested:
            if position < len(row) and row[position] not in (None, ()):
                row = (*row[:position], decode(row[position]), *row[position + 1 :])
        return cls(*row)

    return decode_row


def _field_decoder(hint: Any) -> Callable[[Any], Any] | None:
    """Return the decoder of a field, or None if its value contains no named tuple and needs none."""
    if hasattr(hint, "_fields"):
        return row_decoder(hint)
    origin, args = get_origin(hint), get_args(hint)
    decoders = list(map(_field_decoder, args))
    if not any(decoders):
        return None
    if (first := decoders[0]) is not None:
        if origin in (Union, UnionType) and args[1:] == (NoneType,):
            return first
        if origin is tuple and args[1:] == (...,):
            return lambda rows: tuple(map(first, rows))
    raise TypeError(f"{hint} cannot be decoded; put a named tuple in a field or in a list of its own")
