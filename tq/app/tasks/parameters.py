"""Derives the parameter names and defaults that a worker declares from a task's function."""

import inspect
import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, get_args, get_origin

from tq.app.values.annotations import signature_of
from tq.app.values.generics import function_hints
from tq.model.limits import PARAMETER_CHARS_MAX, PARAMETERS_MAX
from tq.model.parameters import DEFAULT_CHARS_MAX, UNKNOWN, Parameters
from tq.model.payloads import holds_secret

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_SECRET_NAME = re.compile(
    r"secret|pass|pwd|token|key|cred|auth|bearer|dsn|salt|sign|cookie|session|private|pin$|otp|hook"
)
_SECRET_VALUE = re.compile(
    r"secret|passw|token|bearer|basic |-----|://|^[a-z]{2,4}[-_](live|test)[-_]|(?=[^\s]*[0-9])[^\s]{16}"
    r"|[^\s_-]{20}"
)


def parameters_of(function: Callable[..., object]) -> Parameters:
    """Return a function's parameter names and defaults, for the broker to show arguments by name.

    Returns UNKNOWN if it has no positional parameter or default, or too many or too long ones.
    """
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
    defaults = tuple((each.name, text) for each in declared if (text := _declared_default(each)))
    return Parameters(names, required, rest, takes_list, defaults=defaults[:PARAMETERS_MAX])


def _declared_default(parameter: inspect.Parameter) -> str:
    """Return a short scalar default as JSON, unless its name or value suggests a secret."""
    name, value = parameter.name, parameter.default
    if type(value) not in (str, int, float, bool, type(None)) or len(name) > PARAMETER_CHARS_MAX:
        return ""
    if value is not None and type(value) is not bool and _SECRET_NAME.search(name.lower()):
        return ""
    if type(value) is int and value.bit_length() > 63:
        return ""
    text = json.dumps(value, ensure_ascii=False)
    if len(text) > DEFAULT_CHARS_MAX or not text.isprintable():
        return ""
    is_secret = type(value) is str and (holds_secret(value) or _SECRET_VALUE.search(value.lower()))
    return "" if is_secret else text


def item_parameters(item_function: Callable[..., object]) -> Parameters:
    """Name the item of a batch after the handler's list: `docs[]`."""
    (name,) = signature_of(item_function).parameters
    return Parameters((f"{name[: PARAMETER_CHARS_MAX - 2]}[]",), 1)


def _is_collection(hint: object) -> bool:
    if get_origin(hint) is Annotated:
        hint = get_args(hint)[0]
    cls = get_origin(hint) or hint
    return isinstance(cls, type) and issubclass(cls, Iterable) and not issubclass(cls, (str, bytes, Mapping))
