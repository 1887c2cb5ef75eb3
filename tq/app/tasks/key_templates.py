"""Key and cost templates: format strings over a task's parameters, evaluated for each call."""

import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from string import Formatter
from typing import Any

from tq.app.hints import warn_once
from tq.app.tasks.options import SubmitOptions
from tq.app.values.annotations import signature_of
from tq.app.values.encrypted_text import encrypt_key
from tq.app.values.encryption import Encryption, digest, warn_if_digests_will_change
from tq.client.flow import Rate, listed
from tq.errors import BadRequest
from tq.model.parsing import COST_EXAMPLE, cost_permille, fit_key
from tq.model.task import COST_MAX, ConcurrencySpec, FlowSpec, RateSpec, TaskSpec

_KEY_FIELDS = ("concurrency_key", "rate_key", "fair_key", "debounce_key")
_DEFAULT_REPR = re.compile(r" object at 0x[0-9a-fA-F]+>")


class KeyTemplates:
    """Fills a task's key templates, for its flow control and `unique`, from the arguments of each call."""

    def __init__(
        self, name: str, signature: inspect.Signature, options: SubmitOptions, encryption: Encryption | None
    ) -> None:
        """Parse the templates in a task's options.

        Raises BadRequest if a template is malformed or names something that is not a parameter.
        """
        self._name = name
        self._signature = signature
        self._encryption = encryption
        self._unique = None if options.unique_key else options.unique
        self._flow = options.flow_templates
        self._templates = {field: text for field in _KEY_FIELDS if (text := getattr(self._flow, field, ""))}
        for field, template in self._templates.items():
            self._check("fair_by" if field == "fair_key" else field.replace("_", " "), template)
        self._costs = [one.cost if isinstance(one.cost, str) else "" for one in listed(options.rate, Rate)]
        self._others = [] if self._flow is None else _other_templates(self._flow, self._costs)
        for option, template in self._others:
            self._check(option, template)
        if options.unique is not None:
            self._check("unique", options.unique)
            _check_unique(options)
        self._positional = [
            one.name for one in signature.parameters.values() if one.kind <= one.POSITIONAL_OR_KEYWORD
        ]

    def apply(self, spec: TaskSpec, args: Sequence[object], kwargs: Mapping[str, object]) -> TaskSpec:
        """Add the evaluated keys of a valid call. An explicit `unique_key` wins. Raises BadRequest."""
        values = self._arguments(args, kwargs)
        flow: FlowSpec | None = self._flow
        if flow is not None and self._templates:
            keys = {field: fit_key(self._format(text, values)) for field, text in self._templates.items()}
            flow = flow._replace(**keys)  # type: ignore[arg-type]  # all are string fields
            if self._encryption is not None and (debounce := self._templates.get("debounce_key")):
                flow = flow._replace(debounce_key=fit_key(self._identity(debounce, values)))
        if flow is not None and self._others:
            flow = self._hide_breaker_key(self._apply_others(flow, values))
        if self._unique is None:
            return spec._replace(flow=flow)
        return spec._replace(
            flow=flow, unique_key=fit_key(f"{self._name}({self._identity(self._unique, values)})")
        )

    def _apply_others(self, flow: FlowSpec, values: Mapping[str, object]) -> FlowSpec:
        def key_of(template: str) -> str:
            return template and fit_key(self._format(template, values))

        def cost_of(position: int, constant: int) -> int:
            return self._cost(self._costs[position], values) if self._costs[position] else constant

        return FlowSpec(
            *flow[:13],
            cost_of(0, flow.rate_cost_permille) if self._costs else flow.rate_cost_permille,
            tuple([ConcurrencySpec(one.limit, key_of(one.key), one.name) for one in flow.more_concurrency]),
            tuple(
                [
                    RateSpec(*one[:3], key_of(one.key), one.name, cost_of(position, one.cost_permille))
                    for position, one in enumerate(flow.more_rates, 1)
                ]
            ),
            flow.breaker and flow.breaker._replace(key=key_of(flow.breaker.key)),
        )

    def _hide_breaker_key(self, flow: FlowSpec) -> FlowSpec:
        encryption, declared = self._encryption, self._flow
        template = declared.breaker.key if declared is not None and declared.breaker is not None else ""
        if (
            encryption is None
            or not encryption.encrypts_errors
            or flow.breaker is None
            or "{" not in template
        ):
            return flow
        key, others = flow.breaker.key, [flow.concurrency_key, flow.rate_key, flow.fair_key]
        others += [one.key for one in flow.more_concurrency] + [one.key for one in flow.more_rates]
        # A pause covers the limits whose name and key are the same, so equal keys must stay equal.
        if key and key in others:
            warn_once(
                f"{self._name}: the breaker's key {template!r} is not encrypted, because another limit has"
                " the same key, and those are plain text; format them from ids"
            )
            return flow
        return flow._replace(breaker=flow.breaker._replace(key=key and encrypt_key(key, encryption)))

    def _cost(self, template: str, values: Mapping[str, object]) -> int:
        text = self._format(template, values, "cost")
        try:
            return cost_permille(float(text))
        except ValueError, BadRequest:
            raise BadRequest(
                f"{self._name}: the cost {template!r} gives {text!r:.80}; it must give a number from 0 to"
                f" {COST_MAX:,}, as in {COST_EXAMPLE} with tokens=500"
            ) from None

    @cached_property
    def input_problem(self) -> str:
        """Why the task cannot take a chain's previous result: a key template needs that argument.

        Else empty.
        """
        first = next(iter(self._signature.parameters), "")
        keys = [("key", template) for template in (*self._templates.values(), self._unique or "")]
        for option, template in (*keys, *self._others):
            if first in _field_names(template):
                return (
                    f"{self._name}: the {option} {template!r} uses {first!r}, which is the previous task's"
                    f" result and so unknown when the workflow is sent; pass the {option}'s value as another"
                    " argument, or send this task with ctx.call"
                )
        return ""

    def _arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> Mapping[str, object]:
        # Binding is slow, and not needed if every parameter is given by position.
        if not kwargs and len(args) == len(self._positional) == len(self._signature.parameters):
            return dict(zip(self._positional, args, strict=True))
        bound = self._signature.bind_partial(*args, **kwargs)
        bound.apply_defaults()
        return {**kwargs, **bound.arguments}

    def _identity(self, template: str, values: Mapping[str, object]) -> str:
        """Fill in a key template whose result the broker only compares.

        With encryption, the key must not show the arguments.
        """
        key = self._format(template, values)
        if self._encryption is None or "{" not in template:
            return key
        warn_if_digests_will_change(self._encryption)
        return digest(key, self._encryption)

    def _format(self, template: str, values: Mapping[str, object], what: str = "key") -> str:
        try:
            key = template.format_map(values)
            if "{" in key:  # it may show a set or a dict
                key = _OrderedFormatter().vformat(template, (), values)
        except (LookupError, AttributeError, TypeError, ValueError) as error:
            raise BadRequest(
                f"{self._name}: the {what} {template!r} does not fit this call: {error!r}"
            ) from None
        if _DEFAULT_REPR.search(key) and not any(
            isinstance(one, str) and _DEFAULT_REPR.search(one) for one in values.values()
        ):
            raise BadRequest(
                f"{self._name}: the {what} {template!r} gives {key!r:.80}, which differs for equal objects;"
                ' name an attribute, as in "{order.id}"'
            )
        return key

    def _check(self, option: str, template: object) -> None:
        parameters = self._signature.parameters
        example = f'"{{{next(iter(parameters))}}}"' if parameters else '"all"'
        if option == "cost":
            example = COST_EXAMPLE
        if not isinstance(template, str):
            raise BadRequest(f"{option} is {template!r:.80}; it must be a format string such as {example}")
        try:
            names = list(_field_names(template))
        except ValueError as error:
            raise BadRequest(f"{option} is {template!r:.80}: {error}; write it like {example}") from None
        takes_any = any(one.kind is one.VAR_KEYWORD for one in parameters.values())
        for name in names:
            if name not in parameters and not (takes_any and name.isidentifier()):
                raise BadRequest(
                    f"{option} is {template!r:.80}, but {{{name}}} is not one of the parameters"
                    f" ({', '.join(parameters)}); write it like {example}"
                )
        if template in parameters:
            raise BadRequest(f'{option} is {template!r}, the same key for every call; write "{{{template}}}"')


class _OrderedFormatter(Formatter):
    """A string formatter that gives equal sets and dicts the same text, whatever their order.

    The order of a set of strings differs between processes.
    """

    def get_field(self, field_name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Any, Any]:
        value, name = super().get_field(field_name, args, kwargs)
        return _ordered(value), name


class _OrderedSet(tuple[object, ...]):
    __slots__ = ()

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}"


def _ordered(value: object) -> object:
    if isinstance(value, set | frozenset):
        return _OrderedSet(sorted(map(_ordered, value), key=repr))
    if isinstance(value, dict):
        return {key: _ordered(value[key]) for key in sorted(value, key=repr)}
    if isinstance(value, list | tuple) and type(value) in (list, tuple):
        return type(value)(map(_ordered, value))
    return value


def _other_templates(flow: FlowSpec, costs: list[str]) -> list[tuple[str, str]]:
    """Return the option and text of each template that is not in one of _KEY_FIELDS."""
    found = [("concurrency key", one.key) for one in flow.more_concurrency]
    found += [("rate key", one.key) for one in flow.more_rates]
    found += [("breaker key", flow.breaker.key)] if flow.breaker else []
    found += [("cost", cost) for cost in costs]
    return [(option, template) for option, template in found if template]


def _check_unique(options: SubmitOptions) -> None:
    """Reject the uses of `unique` that would discard sends by surprise."""
    if not options.unique:
        raise BadRequest('unique is empty; write None to turn it off, or "all" for one task of this type')
    if options.debounce is not None:
        raise BadRequest(
            "unique keeps the first arguments and debounce the latest, so they cannot be combined;"
            " set one of them to None"
        )


def _field_names(template: str) -> Iterator[str]:
    """Yield the parameter of each replacement field. Raises ValueError for a malformed template."""
    for _, field, format_spec, conversion in Formatter().parse(template):
        if conversion not in (None, "r", "s", "a"):
            raise ValueError(f"unknown conversion !{conversion}")
        if field is not None:
            yield re.split(r"[.\[]", field)[0]
            yield from _field_names(format_spec or "")


def key_templates(
    name: str, function: Callable[..., object], options: SubmitOptions, encryption: Encryption | None = None
) -> KeyTemplates | None:
    """Return a task's key templates, or None without flow control and `unique`. Raises BadRequest."""
    given = options.concurrency, options.rate, options.debounce, options.breaker, options.unique
    if all(one is None for one in given) and not options.fair_by:
        return None
    return KeyTemplates(name, key_signature(function), options, encryption)


def key_signature(function: Callable[..., object]) -> inspect.Signature:
    """Return the parameters that a task's templates may name."""
    signature = signature_of(function, follow_wrapped=False)
    # A decorator that forwards (*args, **kwargs) hides the names of the parameters.
    if all(one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) for one in signature.parameters.values()):
        return signature_of(function)
    return signature
