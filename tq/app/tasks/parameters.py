"""Derives the parameter names that a worker declares from a task's function."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, get_args, get_origin

from tq.app.values.annotations import signature_of
from tq.app.values.generics import function_hints
from tq.model.limits import PARAMETER_CHARS_MAX, PARAMETERS_MAX
from tq.model.parameters import UNKNOWN, Parameters

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def parameters_of(function: Callable[..., object]) -> Parameters:
    """Return UNKNOWN if it has no positional parameter, or too many or too long ones."""
    outer = signature_of(function, follow_wrapped=False).parameters.values()
    inner = signature_of(function).parameters.values()
    is_hidden = not any(each.kind in _POSITIONAL for each in outer) and list(outer) != list(inner)
    declared = inner if is_hidden else outer
    positional = [each for each in declared if each.kind in _POSITIONAL]
    names = tuple(each.name for each in positional)
    rest = next((each.name for each in declared if each.kind is each.VAR_POSITIONAL), "")
    if len(names) > PARAMETERS_MAX or max(map(len, (*names, rest))) > PARAMETER_CHARS_MAX:
        return UNKNOWN
    if is_hidden:
        # The decorator may supply the first arguments. Only a call that has them all shows that it does not.
        return UNKNOWN if rest else Parameters(names, len(names))
    required = sum(each.default is each.empty for each in positional)
    takes_list = len(declared) == len(names) == 1 and _is_collection(function_hints(function).get(names[0]))
    return Parameters(names, required, rest, takes_list)


def item_parameters(item_function: Callable[..., object]) -> Parameters:
    """Name the item of a batch after the handler's list: `docs[]`."""
    (name,) = signature_of(item_function).parameters
    return Parameters((f"{name[: PARAMETER_CHARS_MAX - 2]}[]",), 1)


def _is_collection(hint: object) -> bool:
    if get_origin(hint) is Annotated:
        hint = get_args(hint)[0]
    cls = get_origin(hint) or hint
    return isinstance(cls, type) and issubclass(cls, Iterable) and not issubclass(cls, (str, bytes, Mapping))
