"""Converts a job's JSON to the record type that its handler annotates."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from pathlib import PurePath
from types import UnionType
from typing import Any, Union, get_args, get_origin
from uuid import UUID

from tq.app.framework import warn_once
from tq.app.framework.annotations import (
    JsonArguments,
    ValueTypes,
    function_hints,
    is_record,
    is_typed_dict,
    signature_of,
    underlying,
)
from tq.errors import BadRequest
from tq.integrations.rustq.serde_input import from_serde

_NEED_A_RECORD = (UUID, Enum, Decimal, PurePath, date, time, timedelta)
"""The types that are converted only inside a record. Elsewhere handlers get them as JSON."""


class AnnotationDecoder:
    """Converts a job's JSON to its handler's annotated type, if that has a record or bytes.

    Other handlers get the JSON value. It is a `Decode`.
    """

    def __init__(self, function: Callable[[Any], object]) -> None:
        self._function = function

    def __call__(self, data: Any) -> Any:
        """Convert a job's data. Raises BadRequest, naming the field that does not fit."""
        return data if self._convert is None else self._convert(data)

    @cached_property
    def _convert(self) -> Callable[[Any], Any] | None:
        """The converter, which is built for the first job, when forward references resolve."""
        function = self._function
        parameter = _job_parameter(function)
        if parameter is None or parameter.annotation is parameter.empty:
            return None
        label = f"the handler {getattr(underlying(function), '__qualname__', function)}"
        hint = function_hints(function).get(parameter.name)
        if hint is None and parameter.annotation is not None:
            warn_once(f"{label} gets plain JSON, because {parameter.annotation!r} cannot be resolved")
        records = list(_records_in(hint))
        if not records and _mentions(hint, _NEED_A_RECORD):
            warn_once(f"{label} gets plain JSON, not {hint!r}; put the value in a dataclass, or pass decode=")
        if not records or _accepts_any_object(hint):
            return partial(from_serde, hint) if _mentions(hint, (bytes, bytearray)) else None
        arguments = JsonArguments(function, ValueTypes([function], {}), ignores_unknown_fields=True)
        convert = partial(_convert_serde, partial(arguments.convert_parameter, parameter.name), hint)
        return partial(_convert_or_warn, convert, label) if all(map(is_typed_dict, records)) else convert


def _convert_serde(convert: Callable[[Any], Any], hint: Any, data: Any) -> Any:
    """Convert data that serde has written.

    The JSON value comes first, so that a union or a validator that accepts a list still gets it.
    """
    try:
        return convert(data)
    except BadRequest:
        converted = from_serde(hint, data)
        if converted == data:
            raise
    return convert(converted)


def _mentions(hint: Any, classes: tuple[type, ...]) -> bool:
    if arguments := get_args(hint):
        return any(_mentions(argument, classes) for argument in arguments)
    return isinstance(hint, type) and issubclass(hint, classes)


def _convert_or_warn(convert: Callable[[Any], Any], label: str, data: Any) -> Any:
    """Convert data, or warn that it does not fit.

    A JSON object is a TypedDict at run time, so its handler may well cope with one that does not fit.
    """
    try:
        return convert(data)
    except BadRequest as error:
        warn_once(f"{label} gets a job that does not fit its annotation: {error.text}")
        return data


def _job_parameter(function: Callable[[Any], object]) -> inspect.Parameter | None:
    """Return the handler's parameter for the job's data, or None.

    Return None also behind a decorator that names the argument, since it may convert that itself.
    """
    outer = next(iter(signature_of(function, follow_wrapped=False).parameters.values()), None)
    if hasattr(function, "__wrapped__") and outer is not None and outer.kind is not outer.VAR_POSITIONAL:
        return None
    first = next(iter(signature_of(function).parameters.values()), None)
    return first if first is not None and first.kind <= first.POSITIONAL_OR_KEYWORD else None


def _records_in(hint: Any) -> Iterator[type]:
    if is_record(hint):
        yield get_origin(hint) or hint
    for argument in get_args(hint):
        yield from _records_in(argument)


def _accepts_any_object(hint: Any) -> bool:
    """Whether the hint is a union such as `Mail | dict`, which the JSON value satisfies as it is."""
    return get_origin(hint) in (Union, UnionType) and any(
        (get_origin(each) or each) in (dict, Mapping, Any, object) and not list(_records_in(each))
        for each in get_args(hint)
    )
