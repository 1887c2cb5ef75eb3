"""Converts a job's JSON to the record type that its handler annotates."""

import ast
import inspect
import textwrap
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
from tq.app.framework.annotations import JsonArguments, ValueTypes, function_hints, signature_of, underlying
from tq.errors import BadRequest
from tq.integrations.rustq.serde_input import from_serde

_RECORD_MARKS = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_validator__", "_fields")
_TYPED_DICT_MARK = "__required_keys__"
_NEED_A_RECORD = (UUID, Enum, Decimal, PurePath, date, time, timedelta)
"""Outside a record, released handlers get these as JSON, and may convert them themselves."""
_DICT_METHODS = ("get", "items", "keys", "values", "pop", "setdefault")


class AnnotationDecoder:
    """A `Decode`. Converts for an annotation with a record or bytes; other handlers get the JSON value."""

    def __init__(self, function: Callable[[Any], object]) -> None:
        self._function = function

    def __call__(self, data: Any) -> Any:
        """Raises BadRequest, naming the field that does not fit."""
        return data if self._convert is None else self._convert(data)

    @cached_property
    def _convert(self) -> Callable[[Any], Any] | None:
        """Built for the first job, when forward references resolve."""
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
        if all(hasattr(cls, _TYPED_DICT_MARK) for cls in records):
            return partial(_convert_or_warn, convert, label)
        if get_origin(hint) not in (dict, Mapping) and _is_used_as_dict(function, parameter.name, records):
            warn_once(f"{label} uses {parameter.name} as a dict, so it gets one; correct its annotation")
            return None
        return convert


def _convert_serde(convert: Callable[[Any], Any], hint: Any, data: Any) -> Any:
    """The JSON value comes first, so that a union or a validator that accepts a list still gets it."""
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
    """A JSON object is a TypedDict at run time, so its handler may well cope with one that does not fit."""
    try:
        return convert(data)
    except BadRequest as error:
        warn_once(f"{label} gets a job that does not fit its annotation: {error.text}")
        return data


def _job_parameter(function: Callable[[Any], object]) -> inspect.Parameter | None:
    """Return None also behind a decorator that names the argument, since it may convert that itself."""
    outer = next(iter(signature_of(function, follow_wrapped=False).parameters.values()), None)
    if hasattr(function, "__wrapped__") and outer is not None and outer.kind is not outer.VAR_POSITIONAL:
        return None
    first = next(iter(signature_of(function).parameters.values()), None)
    return first if first is not None and first.kind <= first.POSITIONAL_OR_KEYWORD else None


def _records_in(hint: Any) -> Iterator[type]:
    cls = get_origin(hint) or hint
    if isinstance(cls, type) and any(hasattr(cls, mark) for mark in (*_RECORD_MARKS, _TYPED_DICT_MARK)):
        yield cls
    for argument in get_args(hint):
        yield from _records_in(argument)


def _accepts_any_object(hint: Any) -> bool:
    """Whether the hint is a union such as `Mail | dict`, which the JSON value satisfies as it is."""
    return get_origin(hint) in (Union, UnionType) and any(
        (get_origin(each) or each) in (dict, Mapping, Any, object) and not list(_records_in(each))
        for each in get_args(hint)
    )


def _is_used_as_dict(function: Callable[[Any], object], name: str, records: list[type]) -> bool:
    """Whether the source has `name["key"]`, `**name` or `name.get(...)`, which the records would fail."""
    if any(hasattr(cls, "__getitem__") for cls in records):
        return False
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(underlying(function))))
    except OSError, TypeError, SyntaxError:
        return False
    nodes = list(ast.walk(tree))
    for node in nodes:
        match node:
            case ast.Subscript(ast.Name(used), ast.Constant(str())) | ast.keyword(None, ast.Name(used)):
                pass
            case ast.Call(ast.Attribute(ast.Name(used), method)) if method in _DICT_METHODS:
                if any(hasattr(cls, method) for cls in records):
                    continue
            case _:
                continue
        if used == name and not _is_rebound_before(nodes, name, node.lineno):
            return True
    return False


def _is_rebound_before(nodes: list[ast.AST], name: str, line: int) -> bool:
    return any(
        isinstance(node, ast.Name)
        and node.id == name
        and isinstance(node.ctx, ast.Store)
        and node.lineno < line
        for node in nodes
    )
