"""Classifies values as lists, dicts, sets, records and so on, so that tq can look inside them.

An object of any other class, such as a client, is opaque.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Mapping
from enum import Enum
from functools import cached_property, lru_cache, partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any

from tq.app.values.classes import builtin_converter
from tq.model.payloads import SCALARS

CLASSES_MAX = 4_096
LIST, DICT, SET, RECORD, CELL = MUTABLE = "list", "dict", "set", "record", "cell"
"""The kinds of container that a step can change. These names are stored with its changes."""
SCALAR, MEMBER, TUPLE, FROZENSET = "scalar", "member", "tuple", "frozenset"
FUNCTION, WRAPPED_VALUE, OPAQUE = "function", "wrapped value", "opaque"
SIMPLE_TYPES = frozenset({type(None), bool, int, float, str, bytes})

_BASES: tuple[tuple[Any, str], ...] = (
    (Enum, MEMBER),
    ((*SIMPLE_TYPES, *SCALARS, range), SCALAR),
    ((list, deque), LIST),
    (dict, DICT),
    (set, SET),
    (tuple, TUPLE),
    (frozenset, FROZENSET),
    (CellType, CELL),
    (SimpleNamespace, RECORD),
    ((FunctionType, MethodType, BuiltinMethodType, partial), FUNCTION),
)
_MODEL_STATE = ("__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")


def _find_shape(cls: Any) -> str:
    if shape := next((shape for bases, shape in _BASES if issubclass(cls, bases)), ""):
        return shape
    is_row = hasattr(cls, "_sa_class_manager")  # its session loads and expires its attributes
    if is_row or is_internal(cls.__module__) or issubclass(cls, BaseException) or not builtin_converter(cls):
        return OPAQUE
    return WRAPPED_VALUE if _declared_fields(cls) is None else RECORD


shape_of: Callable[[type], str] = lru_cache(CLASSES_MAX)(_find_shape)


def is_internal(module: object) -> bool:
    """Whether a module's name is that of tq, or of a library whose steps tq runs."""
    return str(module).partition(".")[0] in ("tq", "pydantic_ai")


@lru_cache(CLASSES_MAX)
def _declared_fields(cls: Any) -> tuple[str, ...] | None:
    if hasattr(cls, "__dataclass_fields__"):
        return tuple(each.name for each in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(each.name for each in cls.__attrs_attrs__)
    return tuple(cls.model_fields) if hasattr(cls, "model_fields") else None


@lru_cache(CLASSES_MAX)
def _layout(cls: type) -> tuple[tuple[str, ...], frozenset[str]]:
    """Return a class's attributes that may be outside an instance's dict, and its cached properties."""
    members = {name: each for base in reversed(cls.__mro__) for name, each in vars(base).items()}
    slots = tuple(name for name in (*(_declared_fields(cls) or ()), *_MODEL_STATE) if name in members)
    return slots, frozenset(name for name, each in members.items() if isinstance(each, cached_property))


def attributes_of(record: Any) -> dict[str, Any]:
    """Return a copy of an object's attributes, the private ones included."""
    cls: Any = type(record)
    slots, caches = _layout(cls)
    attributes = dict(getattr(record, "__dict__", ()))
    for name in slots:
        if name not in attributes and hasattr(record, name):
            attributes[name] = getattr(record, name)
    for name in caches:
        attributes.pop(name, None)
    return attributes


def fields_of(record: Any) -> dict[str, Any]:
    """Return the public fields of a record."""
    cls: Any = type(record)
    declared = _declared_fields(cls)
    return {
        name: value
        for name, value in attributes_of(record).items()
        if not name.startswith("_") and (declared is None or name in declared)
    }


def is_client(attributes: Mapping[str, Any]) -> bool:
    """Whether a record holds an opaque object, such as a connection. Its attributes are then not watched."""
    return any(
        shape_of(type(value)) is OPAQUE for name, value in attributes.items() if not name.startswith("_")
    )


def contents_of(value: Any, shape: str) -> Any:
    """Return a shallow copy of a container as a list, set or dict. A cell's value has the key ""."""
    if shape is DICT:
        return dict(value)
    if shape is RECORD:
        return attributes_of(value)
    if shape is CELL:
        try:
            return {"": value.cell_contents}
        except ValueError:
            return {}
    return set(value) if shape is SET else list(value)
