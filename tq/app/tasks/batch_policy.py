"""The settings of a batch handler, and the checks of its signature."""

import inspect
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple, get_args, get_origin

from tq.app.values.annotations import signature_of, underlying
from tq.app.values.generics import function_hints
from tq.errors import BadRequest
from tq.model.limits import BATCH_SIZE_MAX, BATCH_WAIT_MS_MAX
from tq.model.parsing import Duration, duration_ms

EXAMPLE = """
    @app.batch(size=100, wait="1s")
    def index(docs: list[Doc]) -> list[str | Exception]: ..."""


class BatchPolicy(NamedTuple):
    """When a batch starts: at `size` items, or `wait_ms` after its first.

    split: which items of a failed call run again in smaller calls: all, none, or those that allow a retry.
    """

    size: int
    wait_ms: int
    split: bool | None = None


def batch_policy(size: int, wait: Duration, split: bool | None = None) -> BatchPolicy:
    """Validate the settings of a batch handler, and return its policy. Raises BadRequest."""
    if type(size) is not int or not 1 <= size <= BATCH_SIZE_MAX:
        raise BadRequest(f"size is {size!r:.80}; it must be from 1 to {BATCH_SIZE_MAX:,}, as in:{EXAMPLE}")
    try:
        wait_ms = duration_ms(wait, "wait")
    except BadRequest as error:
        raise BadRequest(f"{error.text}; write it as in:{EXAMPLE}") from None
    if wait_ms > BATCH_WAIT_MS_MAX:
        raise BadRequest(f"wait is {wait!r}; it must be at most an hour, as in:{EXAMPLE}")
    if not isinstance(split, bool | None):
        raise BadRequest(f"split is {split!r:.80}; it must be True, False or None")
    return BatchPolicy(size, wait_ms, split)


def check_handler(name: str, function: Callable[..., object]) -> None:
    """Raise BadRequest unless the function can take a list of items and return their results."""
    if problem := _signature_problem(function) or _annotation_problem(function):
        raise BadRequest(f"batch handler {name!r} {problem}; write it like:{EXAMPLE}")


def _signature_problem(function: Callable[..., object]) -> str:
    inner = underlying(function)
    if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        return "is a generator, but must return a list"
    signature = signature_of(function, follow_wrapped=False)
    # A decorator that forwards (*args, **kwargs) hides the parameters.
    if all(each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in signature.parameters.values()):
        signature = signature_of(function)
    parameters = list(signature.parameters.values())
    if len(parameters) != 1 or parameters[0].kind > inspect.Parameter.POSITIONAL_OR_KEYWORD:
        return f"must have one positional parameter, the list of items, but has {signature}"
    return ""


def _annotation_problem(function: Callable[..., object]) -> str:
    hints = function_hints(function)
    for name in (_parameter_name(function), "return"):
        cls = _class_of(hints.get(name))
        if cls is None or _accepts_list(cls) or (name == "return" and _may_hold_results(cls)):
            continue
        shown = inspect.formatannotation(hints[name])
        if name == "return":
            return f"returns {shown}, but must return a list with one result per item, or None"
        return f"takes {shown}, but receives a list of items"
    return ""


def _class_of(hint: Any) -> type | None:
    """Return the class that an annotation names. Unions, `Any` and the like have none."""
    if get_origin(hint) is Annotated:
        return _class_of(get_args(hint)[0])
    cls = get_origin(hint) or hint
    is_special = getattr(cls, "__module__", "") in ("typing", "types") or getattr(cls, "_is_protocol", False)
    return cls if isinstance(cls, type) and not is_special else None


def _accepts_list(cls: type) -> bool:
    return issubclass(list, cls)


def _may_hold_results(cls: type) -> bool:
    return issubclass(cls, list | tuple | type(None)) or hasattr(cls, "__array__")


def _parameter_name(function: Callable[..., object]) -> str:
    """Return the name of the parameter for the items. A decorator may supply those before the last."""
    return next(reversed(signature_of(function).parameters), "item")


def item_function(handler: Callable[..., object]) -> Callable[..., object]:
    """Return a function with the signature of one send, against which JSON payloads are converted."""
    name = _parameter_name(handler)
    hint = function_hints(handler).get(name)
    if get_origin(hint) is Annotated:
        hint = get_args(hint)[0]
    item_hint = next(iter(get_args(hint)), Any) if _class_of(hint) else Any
    if item_hint in (Any, object):
        item_hint = Annotated[Any, "item"]  # unlike a bare Any, it may be a whole JSON object

    def send(item: object) -> None: ...

    parameter = inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=item_hint)
    send.__signature__ = inspect.Signature([parameter])  # type: ignore[attr-defined]
    return send
