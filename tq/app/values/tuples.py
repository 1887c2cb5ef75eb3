"""Turns lists back into tuples where an annotation has one, since msgpack has only arrays."""

from collections import abc
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any, Union, get_args, get_origin

from tq.app.values.annotations import EVALUATION_ERRORS, is_class, parts_of, reachable, signature_of
from tq.app.values.generics import bare, field_hints, function_hints
from tq.app.values.records import is_typed_dict

type Restore = Callable[[Any], Any]
type Call = tuple[list[Any], dict[str, Any]]

_LISTS = (list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable)
_MAPS = (dict, abc.Mapping, abc.MutableMapping)


def tuple_restorer(hint: Any) -> Restore | None:
    """Return what restores the tuples in a value of this type, or None if the type has none."""
    return _restorer(hint) if any(each is tuple for each in reachable([hint], _parts)) else None


def call_restorer(function: Callable[..., object]) -> Callable[[Call], Call] | None:
    """Like `tuple_restorer`, for the arguments of a function."""
    hints = function_hints(function)
    signature = signature_of(function)
    named = {name: each for name in signature.parameters if (each := tuple_restorer(hints.get(name)))}
    if not named:
        return None
    kinds = {name: each.kind for name, each in signature.parameters.items()}
    positional = [named.get(name) for name, kind in kinds.items() if kind.name.startswith("POSITIONAL")]
    rest = {kind.name: named.get(name) for name, kind in kinds.items()}

    def restore(call: Call) -> Call:
        args, kwargs = call
        for name, value in kwargs.items():
            if each := named.get(name) if name in kinds else rest.get("VAR_KEYWORD"):
                kwargs[name] = each(value)
        try:
            signature.bind(*args, **kwargs)
        except TypeError:  # a decorator supplies some arguments, so the positions are unknown
            return call
        for at, value in enumerate(args):
            if each := positional[at] if at < len(positional) else rest.get("VAR_POSITIONAL"):
                args[at] = each(value)
        return call

    return restore


def _parts(hint: Any) -> Iterator[Any]:
    """Return the parts of a hint that may hold tuples. Other records keep their tuples by themselves."""
    with suppress(*EVALUATION_ERRORS):
        yield from parts_of(hint)
        if is_class(hint) and is_typed_dict(hint):
            yield from field_hints(hint).values()


def _lazy(hint: Any) -> Restore:
    """Build the restorer of a part at its first use, because a type may contain itself."""
    build = cache(partial(tuple_restorer, hint))
    return lambda value: value if (restore := build()) is None else restore(value)


def _restorer(hint: Any) -> Restore:
    hint = bare(hint)
    origin, args = get_origin(hint) or hint, get_args(hint)
    if origin is Union:
        return partial(_restore_union, [(bare(each), _lazy(each)) for each in args])
    if is_typed_dict(hint):
        return partial(_restore_fields, {name: _lazy(each) for name, each in field_hints(hint).items()})
    parts = [_lazy(each) for each in args if each is not ...]
    if origin is tuple:
        return partial(_restore_tuple, parts, ... in args)
    if origin in _LISTS and parts:
        return lambda value: list(map(parts[0], value)) if type(value) is list else value
    if is_class(origin) and issubclass(origin, abc.Mapping) and len(parts) == 2:
        return partial(_restore_values, parts[1])
    return lambda value: value


def _restore_tuple(parts: list[Restore], is_repeated: bool, value: Any) -> Any:
    if type(value) is not list:
        return value
    if is_repeated:
        return tuple(map(parts[0], value))
    is_known = len(parts) == len(value)
    return (
        tuple(restore(item) for restore, item in zip(parts, value, strict=True)) if is_known else tuple(value)
    )


def _restore_values(restore: Restore, value: Any) -> Any:
    return {key: restore(item) for key, item in value.items()} if type(value) is dict else value


def _restore_fields(fields: dict[str, Restore], value: Any) -> Any:
    if type(value) is not dict:
        return value
    return {key: fields[key](item) if key in fields else item for key, item in value.items()}


def _restore_union(members: list[tuple[Any, Restore]], value: Any) -> Any:
    """Restore the tuples of a union's value.

    A value stays as it is if the members that accept it would not all give the same.
    """
    readings = [restore(value) for hint, restore in members if _accepts(hint, value)]
    return readings[0] if readings and all(each == readings[0] for each in readings[1:]) else value


def _accepts(hint: Any, value: Any) -> bool:
    origin, args = get_origin(hint) or hint, get_args(hint)
    if origin is tuple:
        return type(value) is list and (not args or ... in args or len(args) == len(value))
    if type(value) is dict and is_typed_dict(hint):
        return bool(origin.__required_keys__ <= value.keys())
    containers = _LISTS if type(value) is list else _MAPS if type(value) is dict else ()
    return origin in (Any, object, *containers)
