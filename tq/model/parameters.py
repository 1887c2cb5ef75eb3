"""The parameter names that workers declare, and their use to label a task's arguments for display."""

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple, TypeAlias

from tq.model.bounds import Bounds, Columns, Since
from tq.model.limits import PARAMETER_CHARS_MAX, PARAMETERS_MAX, TEXT_CHARS_MAX

NamedArguments: TypeAlias = list[tuple[str, Any]]
_Name: TypeAlias = Annotated[str, Bounds(0, PARAMETER_CHARS_MAX)]
DEFAULT_CHARS_MAX = 64
_Default: TypeAlias = Annotated[
    tuple[_Name, Annotated[str, Bounds(0, DEFAULT_CHARS_MAX)]], Columns("name", "json")
]


class Parameters(NamedTuple):
    """What a function calls its positional arguments. Keyword arguments carry their own names.

    required: how many of `names` every call must supply. A call that does not is not labelled.
    rest: the name of `*args`, if the function has it.
    takes_list: its only parameter is a collection, so a JSON array is that one argument.
    call_key: the payload is a JSON object that has `[args, kwargs, ...]` under this key.
    defaults: the plain defaults of its parameters as JSON, which filters compare for omitted arguments.
    """

    names: Annotated[tuple[_Name, ...], Bounds(0, PARAMETERS_MAX)] = ()
    required: Annotated[int, Bounds(0, PARAMETERS_MAX)] = 0
    rest: _Name = ""
    takes_list: bool = False
    call_key: Annotated[str, Bounds(0, TEXT_CHARS_MAX)] = ""
    defaults: Annotated[
        tuple[_Default, ...], Bounds(0, PARAMETERS_MAX), Since(10, cluster_version=9, is_hint=True)
    ] = ()

    def without_defaults(self) -> Parameters:
        return self._replace(defaults=())

    def without_first(self) -> Parameters:
        """Return the parameters that are left once a workflow has supplied the previous result."""
        defaults = tuple(each for each in self.defaults if each[0] not in self.names[:1])
        return self._replace(names=self.names[1:], required=max(0, self.required - 1), defaults=defaults)


UNKNOWN = Parameters()
"""The Parameters of a handler that declares no names."""


def name_arguments(form: str, value: Any, candidates: Sequence[Parameters]) -> NamedArguments | None:
    """Label a payload that `readable_payload` has decoded. Returns None unless all candidates agree."""
    if form not in ("call", "json") or not candidates or UNKNOWN in candidates:
        return None
    first, *others = (_name(form, value, parameters) for parameters in candidates)
    return first if all(each == first for each in others) else None


def read_call(form: str, value: Any, parameters: Parameters) -> tuple[list[Any], dict[str, Any]] | None:
    """Return the positional and the named arguments of a decoded payload, whether or not they fit."""
    return next(iter(_calls(form, value, parameters)), None) if form in ("call", "json") else None


def _name(form: str, value: Any, parameters: Parameters) -> NamedArguments | None:
    bound = (_bind(args, kwargs, parameters) for args, kwargs in _calls(form, value, parameters))
    return next((each for each in bound if each is not None), None)


def _calls(form: str, value: Any, parameters: Parameters) -> list[tuple[list[Any], dict[str, Any]]]:
    return [(value["args"], value["kwargs"])] if form == "call" else _json_calls(value, parameters)


def _json_calls(document: Any, parameters: Parameters) -> list[tuple[list[Any], dict[str, Any]]]:
    """Return the calls that a document could mean, in the order in which a worker tries them."""
    if parameters.call_key:
        match document.get(parameters.call_key) if isinstance(document, dict) else None:
            case [list(args), dict(kwargs), *_]:
                return [(args, kwargs)]
        return []
    whole: list[tuple[list[Any], dict[str, Any]]] = []
    if len(parameters.names) == 1 and not parameters.rest:
        whole.append(([document], {}))
    match document:
        case [list(args), dict(kwargs)]:
            return [(args, kwargs)]
        case [list()] if parameters.takes_list:
            return [(document, {})]
        case list():
            return whole if parameters.takes_list else [(document, {}), *whole]
        case dict() if document.keys() <= {"args", "kwargs"} - set(parameters.names):
            args, kwargs = document.get("args", []), document.get("kwargs", {})
            return [(args, kwargs)] if (type(args), type(kwargs)) == (list, dict) else []
        case dict():
            return [([], document), *whole]
    return [([document], {})]


def _bind(args: list[Any], kwargs: dict[str, Any], parameters: Parameters) -> NamedArguments | None:
    names, extra = parameters.names, args[len(parameters.names) :]
    is_missing = any(name.removesuffix("[]") not in kwargs for name in names[len(args) : parameters.required])
    if is_missing or (extra and not parameters.rest) or not kwargs.keys().isdisjoint(names[: len(args)]):
        return None
    rest = [(f"*{parameters.rest}", extra)] if extra else []
    return [*zip(names, args, strict=False), *rest, *kwargs.items()]


def render_call(arguments: NamedArguments) -> str:
    return ", ".join(f"{name}={render_value(value)}" for name, value in arguments)


def render_value(value: object) -> str:
    """Format like Python but without escapes, so that a search finds strings as they were written."""
    if isinstance(value, str):
        return f'"{value}"' if "'" in value else f"'{value}'"
    if isinstance(value, list):
        return f"[{', '.join(map(render_value, value))}]"
    if isinstance(value, dict):
        return (
            "{"
            + ", ".join([f"{render_value(key)}: {render_value(item)}" for key, item in value.items()])
            + "}"
        )
    return repr(value)
