"""Calls sent as JSON by REST, gRPC or the CLI. pydantic converts each value to its parameter's annotation."""

from __future__ import annotations

import inspect
import json
from base64 import b64decode
from collections.abc import Callable, Iterator
from dataclasses import InitVar
from functools import cache, partial
from types import UnionType
from typing import Annotated, Any, NotRequired, Required, Union, get_args, get_origin, is_typeddict

from pydantic import BeforeValidator, ConfigDict, PlainValidator, TypeAdapter, ValidationError

from tq.app.value_types import ValueTypes, class_hints, function_hints, signature_of
from tq.errors import BadRequest

ERRORS_SHOWN_MAX = 10
_NOT_CONTAINERS = (Any, object, str, int, float, bool)
Call = tuple[list[Any], dict[str, Any]]


class JsonArguments:
    """Decodes JSON calls of one function."""

    def __init__(
        self,
        function: Callable[..., object],
        types: ValueTypes,
        *,
        has_input: bool = False,
        ignores_unknown_fields: bool = False,
    ) -> None:
        """has_input: a workflow supplies the first positional argument, so the JSON has only the others.

        ignores_unknown_fields: drop the keys that a record's constructor does not take, instead of failing.
        """
        self._ignores_unknown_fields = ignores_unknown_fields
        signatures = signature_of(function), signature_of(function, follow_wrapped=False)
        self._signature, self._outer_signature = map(_without_first, signatures) if has_input else signatures
        self._hints = function_hints(function)
        self._types = types
        self._adapters: dict[object, TypeAdapter[Any]] = {}

    def decode(self, payload: bytes) -> Call:
        """Raises BadRequest, naming the argument where there is one."""
        try:
            document = json.loads(payload)
        except (ValueError, RecursionError) as error:
            raise BadRequest(
                f"the payload is not msgpack of [args, kwargs] or JSON ({error}); "
                "use a raw handler (app.handler) for other formats"
            ) from None
        return self._match(list(self._readings(document)))

    def convert(self, form: str, args: list[Any], kwargs: dict[str, Any]) -> Call:
        """Like `decode`, for a document that `tq.payloads.pack_call` has split. `form` is its `call_form`."""
        if form == "array" and not kwargs:
            return self._match(list(self._readings(args)))
        if form == "object" and not args:
            return self._match(list(self._readings(kwargs)))
        return self._match([(args, kwargs)])

    def _match(self, calls: list[Call]) -> Call:
        """Convert the first of the calls that fits the signature."""
        for args, kwargs in calls:
            try:
                bound = self._signature.bind(*args, **kwargs)
            except TypeError:
                continue
            for name, value in bound.arguments.items():
                bound.arguments[name] = self.convert_parameter(name, value)
            # Keywords stay keywords: a decorator may look for them.
            by_name = {**bound.arguments, **bound.kwargs}
            return list(bound.args[: len(args)]), {name: by_name[name] for name in kwargs}
        args, kwargs = calls[0]
        try:
            self._outer_signature.bind(*args, **kwargs)
        except TypeError as error:
            raise BadRequest(f"the JSON arguments do not match {self._signature}: {error}") from None
        # A decorator supplies some arguments, so only keywords can be matched to annotations.
        return args, {name: self._convert(name, value) for name, value in kwargs.items()}

    def _readings(self, document: Any) -> Iterator[Call]:
        """Yield the calls that a document could mean, most specific first."""
        parameters = self._signature.parameters
        named = {
            name
            for name, each in parameters.items()
            if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        }
        # With several parameters, reading the whole document as the first would hide a mistyped key.
        sole = min(named) if len(parameters) == len(named) == 1 else None
        if isinstance(document, dict):
            args, kwargs = document.get("args", []), document.get("kwargs", {})
            if document.keys() <= {"args", "kwargs"} - named and (type(args), type(kwargs)) == (list, dict):
                yield args, kwargs
            yield [], document
            if sole and self._is_whole_record(sole, document):
                yield [document], {}
        elif isinstance(document, list):
            if list(map(type, document)) == [list, dict]:
                yield document[0], document[1]
            if sole and self._is_valid_sequence(sole, document):
                yield [document], {}
            yield document, {}
            if sole and self._hints.get(sole, Any) not in _NOT_CONTAINERS:
                yield [document], {}
        else:
            yield [document], {}
            if document is None:
                yield [], {}

    def _is_whole_record(self, name: str, document: dict[str, Any]) -> bool:
        """Whether the object is the parameter's value. A model would ignore keys that it does not know."""
        hint = self._hints.get(name, Any)
        for cls in get_args(hint) if get_origin(hint) in (Union, UnionType, Annotated) else (hint,):
            fields = getattr(cls, "model_fields", None)
            if fields is not None and cls.model_config.get("extra") != "allow":
                return document.keys() <= {*fields, *(field.alias for field in fields.values())}
        return hint not in _NOT_CONTAINERS

    def _is_valid_sequence(self, name: str, items: list[Any]) -> bool:
        """Whether `[1]` is the list that `f(ids: list[int])` takes, as `[1, 2]` would be."""
        hint = self._hints.get(name)
        if hint in (list, set, frozenset, tuple):
            return list(map(type, items)) != [list]
        if not get_args(hint) or Any in get_args(hint):
            return False
        try:
            self._convert(name, items)
        except BadRequest:
            return False
        return True

    def convert_parameter(self, name: str, value: Any) -> Any:
        """Convert the JSON value of one parameter. Raises BadRequest."""
        kind = self._signature.parameters[name].kind
        if kind is inspect.Parameter.VAR_POSITIONAL:
            return tuple(self._convert(name, item) for item in value)
        if kind is inspect.Parameter.VAR_KEYWORD:
            return {key: self._convert(name, item) for key, item in value.items()}
        if value is None and self._signature.parameters[name].default is None:
            return None
        return self._convert(name, value)

    def _convert(self, name: str, value: Any) -> Any:
        if name not in self._hints:
            return value
        try:
            return self._validate(name, self._hints[name], value)
        except ValidationError as error:
            problems = (
                f"{'.'.join(map(str, (name, *each['loc'][1:])))}: {each['msg']}"
                for each in error.errors()[:ERRORS_SHOWN_MAX]
            )
            raise BadRequest(f"invalid argument {'; '.join(problems)}") from None
        except Exception as error:  # raised by the application's constructor or decoder
            raise BadRequest(f"invalid argument {name}: {type(error).__name__}: {error}") from error

    def _validate(self, key: object, hint: Any, value: Any) -> Any:
        if key not in self._adapters:
            # Wrapped in a tuple, because pydantic rejects a config for a bare model or dataclass.
            wrapped: Any = tuple.__class_getitem__(self._adapt(hint))
            self._adapters[key] = TypeAdapter(wrapped, config=ConfigDict(arbitrary_types_allowed=True))
        if not _is_json(value):  # a decoded result or signal
            return self._adapters[key].validate_python((value,))[0]
        # JSON mode lets strict models accept strings for dates and UUIDs.
        return self._adapters[key].validate_json(json.dumps([value]))[0]

    def _adapt(self, hint: Any) -> Any:
        """Replace classes that pydantic cannot build, or that may contain such classes, with validators."""
        origin, args = get_origin(hint), get_args(hint)
        if origin is not None:
            adapted = tuple(map(self._adapt, args))
            return hint if adapted == args else (Union if origin is UnionType else origin)[adapted]
        if not isinstance(hint, type):
            return hint
        if converter := self._types.registered.get(hint):
            return Annotated[Any, PlainValidator(partial(_decode, hint, converter.decode))]
        if hint is bytes:
            return Annotated[bytes, BeforeValidator(_from_base64)]
        is_record = (
            is_typeddict(hint) or hasattr(hint, "__attrs_attrs__") or hasattr(hint, "__dataclass_fields__")
        )
        if is_record and not hasattr(hint, "__pydantic_validator__"):
            return Annotated[Any, PlainValidator(partial(self._build, hint, class_hints(hint)))]
        return hint

    def _build(self, cls: Any, hints: dict[str, Any], fields: Any) -> Any:
        """Construct a record. pydantic reports only ValueError as invalid input."""
        if not is_typeddict(cls) and isinstance(fields, cls):
            return fields
        if not isinstance(fields, dict):
            raise ValueError(f"expected an object for {cls.__qualname__}")
        if self._ignores_unknown_fields and not is_typeddict(cls):
            accepted = _parameter_names(cls)
            fields = {name: value for name, value in fields.items() if name in accepted}
        values = dict(fields)
        for name in fields.keys() & hints.keys():
            hint = getattr(hints[name], "type", None) if isinstance(hints[name], InitVar) else hints[name]
            if get_origin(hint) in (Required, NotRequired):
                (hint,) = get_args(hint)
            try:
                values[name] = self._validate((cls, name), hint, fields[name])
            except ValidationError as error:
                first = error.errors()[0]
                raise ValueError(f"{'.'.join(map(str, (name, *first['loc'][1:])))}: {first['msg']}") from None
        try:
            return cls(**values)
        except TypeError as error:
            raise ValueError(str(error)) from None


def _is_json(value: object) -> bool:
    pending = [value]
    while pending:
        each = pending.pop()
        if type(each) is list:
            pending += each
        elif type(each) is dict and all(type(key) is str for key in each):
            pending += each.values()
        elif type(each) not in (str, int, float, bool, type(None)):
            return False
    return True


def _decode(cls: type, decode: Callable[[Any], Any], value: Any) -> Any:
    return value if isinstance(value, cls) and not _is_json(value) else decode(value)


@cache
def _parameter_names(cls: type) -> frozenset[str]:
    return frozenset(signature_of(cls).parameters)


def _without_first(signature: inspect.Signature) -> inspect.Signature:
    parameters = list(signature.parameters.values())
    is_positional = bool(parameters) and parameters[0].kind <= inspect.Parameter.POSITIONAL_OR_KEYWORD
    return signature.replace(parameters=parameters[1:]) if is_positional else signature


def _from_base64(value: Any) -> Any:
    """Accept `{"base64": "..."}`, the form in which tq displays bytes. A string stands for its UTF-8."""
    if isinstance(value, dict) and value.keys() == {"base64"} and isinstance(value["base64"], str):
        return b64decode("".join(value["base64"].split()), validate=True)
    return value
