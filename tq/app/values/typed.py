"""Decodes a result or a signal as the type that its reader names."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, TypeAlias

from tq.app.values.classes import ValueTypes
from tq.app.values.serialization import unpack_result
from tq.app.values.without_pydantic import NeedsPydantic
from tq.errors import BadRequest, TaskFailed

if TYPE_CHECKING:
    from tq.app.values.encryption import Encryption
    from tq.app.values.json_arguments import JsonArguments

CONVERTERS_MAX = 256
"""The most type converters that are cached. Building one takes about a millisecond."""

Unpack: TypeAlias = Callable[[bytes, ValueTypes], object]


def unpacker_for(hint: object) -> Unpack:
    """Return `unpack_result`, narrowed to a type unless that is Any. Raises BadRequest if it is no type."""
    return unpack_result if hint is Any else partial(_unpack_as, check_hint(hint))


def check_hint(hint: object) -> object:
    """Return the hint, or raise BadRequest if it is no type."""
    if hint is not None and not isinstance(hint, type) and type(hint).__module__ not in _TYPING_MODULES:
        raise BadRequest(f"type is {hint!r:.80}; it must be a class or an annotation such as list[int]")
    return hint


def with_class_of(value: object, types: ValueTypes) -> ValueTypes:
    """Add the class of a value that no annotation describes, or those of a list's items."""
    for cls in dict.fromkeys(map(type, value)) if type(value) is list else (type(value),):
        if cls.__module__ != "builtins":
            types = types.including(_reader_of(cls))
    return types


def typed_failure(failure: TaskFailed, types: ValueTypes, encryption: Encryption | None = None) -> TaskFailed:
    """Return the failure as an instance of the class of its task's exception."""
    from tq.app.values.failures import typed  # deferred: most senders never meet a failure

    return typed(failure, types, encryption)


_TYPING_MODULES = ("types", "typing", "typing_extensions")


def _unpack_as(hint: object, data: bytes, types: ValueTypes) -> object:
    return convert_value(hint, unpack_result(data, types.including(_reader_of(hint))), types)


def convert_value(hint: object, value: object, types: ValueTypes) -> object:
    """Convert a value that was sent as JSON, or without its class, as a JSON argument would be."""
    if hint is Any or type(value) is hint:
        return value
    reader = _reader_of(hint)
    try:
        return _converter(reader, types.including(reader)).convert_parameter("value", value)
    except NeedsPydantic as error:  # the value may be valid, so a signal must not be rejected for it
        raise ImportError(error.text) from None
    except BadRequest as error:
        name = hint.__qualname__ if isinstance(hint, type) else hint
        # A validator's message may quote the value.
        reason = "" if types.is_confidential else f": {error.text.removeprefix('invalid argument ')}"
        raise BadRequest(f"the value does not fit the type {name}{reason}") from None


@lru_cache(CONVERTERS_MAX)
def _reader_of(hint: object) -> Callable[[object], None]:
    """Return a function with this annotation, since classes and conversions are derived from functions."""

    def read(value: object) -> None: ...

    read.__annotations__ = {"value": hint}
    return read


@lru_cache(CONVERTERS_MAX)
def _converter(reader: Callable[[object], None], types: ValueTypes) -> JsonArguments:
    from tq.app.values.json_arguments import JsonArguments  # deferred: most values need no conversion

    return JsonArguments(reader, types)
