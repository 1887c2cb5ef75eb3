"""Calls sent as JSON or from another language. Each value is converted to its parameter's annotation."""

import inspect
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Union, get_args, get_origin

from tq.app.values.annotations import signature_of
from tq.app.values.classes import ValueTypes
from tq.app.values.generics import bare, function_hints
from tq.app.values.without_pydantic import convert_plain
from tq.errors import BadRequest
from tq.installation import missing_libraries

_NOT_CONTAINERS = (Any, object, str, int, float, bool)
Call = tuple[list[Any], dict[str, Any]]
Convert = Callable[[str, Any, Any], Any]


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
        """Prepare to decode the calls of one function.

        has_input: a workflow supplies the first positional argument, so the JSON has only the others.
        ignores_unknown_fields: drop the keys that a record's constructor does not take, instead of failing.
        """
        signatures = signature_of(function), signature_of(function, follow_wrapped=False)
        self._signature, self._outer_signature = map(_without_first, signatures) if has_input else signatures
        self._hints = function_hints(function)
        self._has_input = has_input
        self._from_json: Convert = convert_plain
        self._from_sdk: Convert = convert_plain  # for values that may be records which Python serialized
        if not missing_libraries("pydantic"):  # tq-sdk does not require it
            from tq.app.values.with_pydantic import PydanticValues

            values = partial(PydanticValues, types, ignores_unknown_fields=ignores_unknown_fields)
            self._from_json = values(by_name=False).convert
            self._from_sdk = values(by_name=not ignores_unknown_fields).convert

    def decode(self, payload: bytes) -> Call:
        """Convert a JSON payload to the function's arguments.

        Raises BadRequest, naming the argument where there is one.
        """
        try:
            document = json.loads(payload)
        except (ValueError, RecursionError) as error:
            raise BadRequest(
                f"the payload is not msgpack of [args, kwargs] or JSON ({error}); "
                "use a raw handler (app.handler) for other formats"
            ) from None
        return self._match(list(self._readings(document)), self._from_json)

    def convert(self, form: str, args: list[Any], kwargs: dict[str, Any]) -> Call:
        """Like `decode`, for a document that `pack_call` has split. `form` is its `call_form`."""
        if form == "array" and not kwargs:
            return self._match(list(self._readings(args)), self._from_json)
        if form == "object" and not args:
            return self._match(list(self._readings(kwargs)), self._from_json)
        return self._match([(args, kwargs)], self._from_json if self._has_input else self._from_sdk)

    def _match(self, calls: list[Call], convert: Convert) -> Call:
        """Convert the first of the possible readings of a JSON payload that fits the function's signature."""
        for args, kwargs in calls:
            try:
                bound = self._signature.bind(*args, **kwargs)
            except TypeError:
                continue
            for name, value in bound.arguments.items():
                bound.arguments[name] = self._convert_parameter(name, value, convert)
            # Keywords stay keywords: a decorator may look for them.
            by_name = {**bound.arguments, **bound.kwargs}
            return list(bound.args[: len(args)]), {name: by_name[name] for name in kwargs}
        args, kwargs = calls[0]
        try:
            self._outer_signature.bind(*args, **kwargs)
        except TypeError as error:
            raise BadRequest(f"the JSON arguments do not match {self._signature}: {error}") from None
        # A decorator supplies some arguments, so only keywords can be matched to annotations.
        return args, {name: self._convert(name, value, convert) for name, value in kwargs.items()}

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
        """Whether a JSON object is one parameter's whole value, and not the arguments by name.

        A model would ignore keys that it does not know.
        """
        hint = self._hints.get(name, Any)
        for cls in map(bare, get_args(inner) if get_origin(inner := bare(hint)) is Union else (inner,)):
            fields = getattr(cls, "model_fields", None)
            if fields is not None and cls.model_config.get("extra") != "allow":
                return document.keys() <= {*fields, *(field.alias for field in fields.values())}
        return hint not in _NOT_CONTAINERS

    def _is_valid_sequence(self, name: str, items: list[Any]) -> bool:
        """Whether a JSON array is one parameter's list, and not the positional arguments.

        For `f(ids: list[int])`, `[1]` is the list, as `[1, 2]` would be.
        """
        hint = bare(self._hints.get(name))
        if hint in (list, set, frozenset, tuple):
            return list(map(type, items)) != [list]
        if not get_args(hint) or Any in get_args(hint):
            return False
        try:
            self._convert(name, items, self._from_json)
        except BadRequest:
            return False
        return True

    def convert_parameter(self, name: str, value: Any) -> Any:
        """Convert the JSON value of one parameter. Raises BadRequest."""
        return self._convert_parameter(name, value, self._from_sdk)

    def convert_first(self, value: Any) -> Any:
        """Convert the first positional argument. Raises BadRequest."""
        return self._convert(next(iter(self._signature.parameters), ""), value, self._from_sdk)

    def unmet_class(self, value: Any) -> type | None:
        """Return the first parameter's class if the value is still a plain object or string, or else None."""
        hint = self._hints.get(next(iter(self._signature.parameters), ""))
        if type(value) in (dict, str) and isinstance(hint, type):
            with suppress(TypeError):  # Any, a TypedDict or a Protocol
                return None if isinstance(value, hint) else hint
        return None

    def _convert_parameter(self, name: str, value: Any, convert: Convert) -> Any:
        kind = self._signature.parameters[name].kind
        if kind is inspect.Parameter.VAR_POSITIONAL:
            return tuple(self._convert(name, item, convert) for item in value)
        if kind is inspect.Parameter.VAR_KEYWORD:
            return {key: self._convert(name, item, convert) for key, item in value.items()}
        if value is None and self._signature.parameters[name].default is None:
            return None
        return self._convert(name, value, convert)

    def _convert(self, name: str, value: Any, convert: Convert) -> Any:
        return convert(name, self._hints[name], value) if name in self._hints else value


def _without_first(signature: inspect.Signature) -> inspect.Signature:
    parameters = list(signature.parameters.values())
    is_positional = bool(parameters) and parameters[0].kind <= inspect.Parameter.POSITIONAL_OR_KEYWORD
    return signature.replace(parameters=parameters[1:]) if is_positional else signature
