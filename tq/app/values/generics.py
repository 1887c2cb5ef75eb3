"""Finds the types that aliases, NewTypes, qualifiers and type variables stand for."""

from collections.abc import Callable, Mapping
from dataclasses import InitVar
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    ForwardRef,
    Literal,
    LiteralString,
    NewType,
    NotRequired,
    ReadOnly,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
)

from tq.app.values.annotations import (
    EVALUATION_ERRORS,
    class_hints,
    is_alias,
    own_annotations,
    resolve_function,
)

ALIASES_MAX = 20
_NESTING_MAX = 8
"""The deepest type arguments that are followed.

A `Nest[T]` that holds a `Nest[list[T]]` would have ever deeper arguments. Beyond this they are unknown.
"""


def function_hints(function: Callable[..., object]) -> dict[str, Any]:
    """Return the annotations that can be resolved, including `return`, each as `plain` gives it."""
    return {name: plain(hint) for name, hint in resolve_function(function).hints.items()}


def plain(hint: Any, outer: tuple[Any, ...] = ()) -> Any:
    """Unwrap an annotation at every depth, and keep the metadata of each `Annotated`.

    A variable without a bound stays. So does an alias inside itself, or one whose value is written as text.
    outer: the annotations that contain this one.
    """
    if hint in outer or len(outer) > ALIASES_MAX:
        return hint
    inner, metadata = unwrap(hint)
    if _is_free_variable(hint) or _has_text(inner):
        return hint
    origin, args = get_origin(inner), get_args(inner)
    if origin not in (None, Literal, Callable):
        inner = _with_arguments(inner, origin, args, tuple(plain(each, (*outer, hint)) for each in args))
    return Annotated[inner, *metadata] if metadata else inner


def _is_free_variable(hint: Any) -> bool:
    return isinstance(hint, TypeVar) and not (
        hint.evaluate_bound or hint.evaluate_constraints or hint.has_default()
    )


def _has_text(hint: Any) -> bool:
    origin = get_origin(hint)
    parts = () if origin is Literal else get_args(hint)[: 1 if origin is Annotated else None]
    return isinstance(hint, str | ForwardRef) or any(map(_has_text, parts))


def bare(hint: Any) -> Any:
    """Return the type behind `Annotated`, a NewType, an alias and the like."""
    return unwrap(hint)[0]


def unwrap(hint: Any) -> tuple[Any, list[object]]:
    """Return the bare type, and the metadata of each `Annotated` around it."""
    metadata: list[object] = []
    for _ in range(ALIASES_MAX):
        origin = get_origin(hint)
        if origin in (Annotated, Required, NotRequired, ReadOnly, Final):
            hint, *added = get_args(hint)
            metadata += added
        elif isinstance(hint, InitVar):
            hint = hint.type
        elif isinstance(hint, TypeVar):
            hint = upper_bound(hint)
        elif is_alias(origin or hint):
            hint = alias_value(hint)
        elif hint is LiteralString:
            hint = str
        elif isinstance(hint, NewType):
            hint = hint.__supertype__
        else:
            break
    return NoneType if hint is None else hint, metadata


def field_hints(hint: Any) -> dict[str, Any]:
    """Return the annotations of a record's fields, as they are in `Box[int]` or in a subclass of that."""
    cls = get_origin(hint) or hint
    arguments = _arguments(hint, getattr(cls, "__parameters__", ()))
    declared = _declared_hints(cls)
    hints = {name: _substitute(each, arguments) for name, each in declared.items()}
    # A base may use the same variable for another argument.
    for base in reversed(vars(cls).get("__orig_bases__", cls.__bases__)):
        if isinstance(origin := get_origin(base) or base, type) and _declared_hints(origin):
            inherited = field_hints(_substitute(base, arguments))
            for name, each in _declared_hints(origin).items():
                if name in declared and declared[name] == each:
                    hints[name] = inherited[name]
    return hints


def alias_value(hint: Any) -> Any:
    """Return what the alias of a `type` statement stands for, with or without arguments."""
    alias = get_origin(hint) or hint
    try:
        value = alias.__value__
    except EVALUATION_ERRORS:
        return Any
    return _substitute(value, _arguments(hint, alias.__type_params__))


def upper_bound(variable: TypeVar) -> Any:
    """Return what a variable without an argument can be."""
    try:
        return Union[variable.__constraints__ or variable.__bound__ or Any]  # noqa: UP007
    except EVALUATION_ERRORS:
        return Any


def _declared_hints(cls: type) -> dict[str, Any]:
    return class_hints(cls) | _copied_hints(cls)


def _copied_hints(cls: type) -> dict[str, Any]:
    """Return the fields that a TypedDict has copied from its bases. Their `T` is not the subclass's `T`."""
    bases = [get_origin(each) or each for each in vars(cls).get("__orig_bases__", ())]
    texts = own_annotations(cls)
    return {
        name: hint
        for base in bases
        if isinstance(base, type) and issubclass(base, dict) and base not in cls.__mro__
        for name, hint in _declared_hints(base).items()
        if texts.get(name) == own_annotations(base).get(name)
    }


def _arguments(hint: Any, parameters: tuple[Any, ...]) -> dict[Any, Any]:
    """Map a generic's parameters to its arguments.

    Variadic parameters do not pair up with arguments, so they get none.
    """
    if _nesting(hint) > _NESTING_MAX or not all(isinstance(each, TypeVar) for each in parameters):
        return {}
    return dict(zip(parameters, get_args(hint), strict=False))


def _nesting(hint: Any) -> int:
    return 1 + max(map(_nesting, get_args(hint)), default=0)


def _substitute(hint: Any, arguments: Mapping[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return arguments.get(hint, hint)
    if isinstance(hint, InitVar):
        return _substitute(hint.type, arguments)
    origin, args = get_origin(hint), get_args(hint)
    if origin is None and (model := getattr(hint, "__pydantic_generic_metadata__", None)):
        # pydantic's `Page[T]` is a class, which `typing` does not look into.
        origin, args = hint, model["parameters"]
    return _with_arguments(hint, origin, args, tuple(_substitute(each, arguments) for each in args))


def _with_arguments(hint: Any, origin: Any, args: tuple[Any, ...], replaced: tuple[Any, ...]) -> Any:
    if replaced == args:
        return hint
    generic: Any = Union if origin is UnionType else origin
    return generic[replaced if len(replaced) > 1 else replaced[0]]
