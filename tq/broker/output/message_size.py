"""Estimates the encoded size of any reply or push from its annotations, without encoding it."""

from collections.abc import Callable
from functools import cache
from operator import itemgetter
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

FIELD_BYTES = 4
"""The size that is counted per field, for a number or a length prefix."""

type _Measure = Callable[[Any], int]


def message_bytes(message: tuple[Any, ...]) -> int:
    return _record_measure(type(message))(message)


@cache
def _record_measure(record: type) -> _Measure:
    return _fields_measure(tuple(get_type_hints(record).values()))


def _fields_measure(hints: tuple[Any, ...]) -> _Measure:
    """Return a function that measures a message's fields.

    This runs for every read, so it skips numbers and adds up the strings without a Python loop.
    """
    measures = [(position, _measure_of(hint)) for position, hint in enumerate(hints)]
    strings = [position for position, measure in measures if measure is len]
    if len(strings) < 2:  # itemgetter would not return a tuple
        strings = []
    others = [(position, measure) for position, measure in measures if measure and position not in strings]
    strings_of = itemgetter(*strings) if strings else itemgetter(slice(0))
    fixed_bytes = FIELD_BYTES * len(hints)

    def measure_fields(values: Any) -> int:
        size = fixed_bytes + sum(map(len, filter(None, strings_of(values))))
        for position, measure in others:
            if value := values[position]:
                size += measure(value)
        return size

    return measure_fields


def _measure_of(hint: Any) -> _Measure | None:
    """Return a function that measures a field, or None for a number.

    Raises TypeError for an unknown annotation.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    if hint in (int, bool, float):
        return None
    if hint in (bytes, str):
        return len
    if origin in (Union, UnionType):
        (present,) = (each for each in arguments if each is not NoneType)
        return _measure_of(present)
    if origin is dict:
        measure_item = _fields_measure(arguments)
        return lambda mapping: sum(map(measure_item, mapping.items()))
    if origin is tuple and arguments[-1] is Ellipsis:
        measure = _measure_of(arguments[0])
        return lambda items: FIELD_BYTES * len(items) + (sum(map(measure, items)) if measure else 0)
    if origin is tuple:
        return _fields_measure(arguments)
    if not hasattr(hint, "_fields"):
        raise TypeError(f"the size of a field of type {hint} is unknown")
    if all(each in (int, bool, float) for each in get_type_hints(hint).values()):
        return None
    return _record_measure(hint)
