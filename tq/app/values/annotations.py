"""Reads the annotations of functions and classes, as far as they can be evaluated."""

import inspect
import sys
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, NewType, TypeVar, cast, get_args, get_origin, get_type_hints

from tq.app.hints import warn_once

EVALUATION_ERRORS = (NameError, AttributeError, ImportError, SyntaxError, TypeError)
"""What evaluating an annotation raises if only a type checker can read it."""


def underlying(function: Any) -> Any:
    """Return the function behind decorators, partials and callable objects."""
    function = inspect.unwrap(function)
    if isinstance(function, partial):
        return underlying(function.func)
    return function if inspect.isroutine(function) else inspect.unwrap(type(function).__call__)


def namespace_of(function: Callable[..., object]) -> dict[str, Any]:
    inner = underlying(function)
    names = dict(getattr(inner, "__globals__", {}))
    with suppress(TypeError, ValueError):  # a builtin, or a variable that is not assigned yet
        names.update(inspect.getclosurevars(inner).nonlocals)
    return names | {each.__name__: each for each in getattr(inner, "__type_params__", ())}


def own_annotations(owner: Callable[..., object]) -> dict[str, Any]:
    """Return the annotations of a class or function as they are written, without inherited ones."""
    return get_annotations(owner, format=Format.FORWARDREF)


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but a builtin without one accepts any arguments."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    except ValueError:
        return inspect.signature(lambda *args, **kwargs: None)


def class_hints(cls: type) -> dict[str, Any]:
    """Return the field annotations that can be resolved, including inherited ones."""
    return resolve_class(cls).hints


def warn_of_ignored_annotations(owner: Callable[..., object], label: str = "") -> None:
    """Warn of each parameter or field whose JSON value cannot be converted, for lack of a name."""
    for name, missing in missing_names(owner).items():
        if name != "return":
            warn_once(ignored_text(label or label_of(owner), name, missing))


def missing_names(owner: Callable[..., object]) -> dict[str, str]:
    return (resolve_class(cast("type", owner)) if is_class(owner) else resolve_function(owner)).missing


def label_of(owner: Any) -> str:
    return str(getattr(owner if is_class(owner) else underlying(owner), "__qualname__", owner))


def ignored_text(label: str, name: str, missing: str) -> str:
    return (
        f"{label}: the annotation of {name!r} is ignored, because {missing!r} is not defined; import it at "
        "run time, not only under TYPE_CHECKING"
    )


class Resolved(NamedTuple):
    """The annotations of a function or class, as far as they could be evaluated.

    missing: for each annotation that is not in `hints` for lack of a name, that name.
    evaluated: `hints`, and also the annotations in which only an alias or a bound cannot be evaluated.
    """

    hints: dict[str, Any]
    missing: dict[str, str]
    evaluated: dict[str, Any]


def resolve_function(function: Callable[..., object]) -> Resolved:
    signature = signature_of(function)
    hints = {name: each.annotation for name, each in signature.parameters.items()}
    hints["return"] = signature.return_annotation
    return _resolve(
        {name: hint for name, hint in hints.items() if hint is not signature.empty}, namespace_of(function)
    )


def resolve_class(cls: type) -> Resolved:
    resolved = Resolved({}, {}, {})
    for base in filter(is_application_class, reversed(cls.__mro__)):
        names = {**vars(base), **getattr(sys.modules.get(base.__module__), "__dict__", {})}
        own = _resolve(own_annotations(base), names, vars(base).get("__type_params__", ()))
        resolved.hints.update(own.hints)
        resolved.missing.update(own.missing)
        resolved.evaluated.update(own.evaluated)
    return resolved


def _resolve(
    annotations: Mapping[str, Any], names: dict[str, Any], parameters: Iterable[Any] = ()
) -> Resolved:
    """Resolve annotations one by one, so that a name imported only under TYPE_CHECKING hides no others."""
    variables = {each.__name__: each for each in parameters}  # the `T` of `class Box[T]`
    resolved = Resolved({}, {}, {})
    for name, annotation in annotations.items():
        holder = SimpleNamespace(__annotations__={name: annotation})
        try:
            hint = get_type_hints(holder, names, variables, include_extras=True)[name]
            resolved.evaluated[name] = hint
            _evaluate_lazy_parts(hint)
            resolved.hints[name] = hint
        except (NameError, AttributeError, ImportError) as error:  # also for a submodule or a lazy import
            resolved.missing[name] = error.name or str(annotation)
        except SyntaxError, TypeError:
            continue
    return resolved


def _evaluate_lazy_parts(hint: Any) -> None:
    """Evaluate a hint's aliases, and the bounds of the type parameters that have no argument."""
    given: set[int] = set()

    def parts(each: Any) -> tuple[Any, ...]:
        if is_alias(origin := cast("Any", get_origin(each))):
            given.update(map(id, origin.__type_params__))
        return () if id(each) in given else parts_of(each)

    reachable([hint], parts)


def reachable(pending: list[Any], neighbours: Callable[[Any], Iterable[Any]]) -> Iterable[Any]:
    seen: dict[int, Any] = {}
    while pending:
        hint = pending.pop()
        if id(hint) not in seen:
            seen[id(hint)] = hint
            pending += neighbours(hint)
    return seen.values()


def is_class(value: object) -> bool:
    # Unlike isinstance, this does not evaluate lazy proxies such as Django's settings.
    return issubclass(type(value), type)


def is_alias(hint: object) -> bool:
    """Whether the hint comes from a `type` statement, or from its equivalent in typing_extensions."""
    return type(hint).__name__ == "TypeAliasType"


def parts_of(hint: Any) -> tuple[Any, ...]:
    """Return the annotations inside one. Evaluating an alias or a bound may raise EVALUATION_ERRORS."""
    if get_origin(hint) is not None:
        return get_origin(hint), *get_args(hint)
    if isinstance(hint, TypeVar):
        return hint.__bound__, *hint.__constraints__, getattr(hint, "__default__", None)
    if is_alias(hint):
        return (hint.__value__,)
    return (hint.__supertype__,) if isinstance(hint, NewType) else ()


def is_application_class(cls: type) -> bool:
    """Whether a class is the application's, unlike object, Enum and BaseModel, which libraries extend."""
    package = cls.__module__.partition(".")[0]
    return package != "pydantic" and package not in sys.stdlib_module_names
