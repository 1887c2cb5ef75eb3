"""Tells the broker the options in the definitions of a worker's tasks, for senders that do not know them."""

from collections.abc import Iterator
from contextlib import suppress
from string import Formatter

from tq.app.tasks.definition import Definition, Registry
from tq.app.tasks.key_templates import key_signature
from tq.client.flow import Rate, listed
from tq.clock import SystemClock
from tq.messages.declared import DeclaredOptions
from tq.model.limits import DECLARED_DEFAULTS_MAX, TEXT_CHARS_MAX
from tq.model.parsing import duration_ms
from tq.protocol.fields import FieldError
from tq.protocol.schemas import schema_of


def task_options(registry: Registry, task_types: tuple[str, ...]) -> tuple[DeclaredOptions, ...]:
    """Return the `Register.task_options` of a session that serves these types."""
    declared = []
    for task_type in task_types:
        if not registry[task_type].is_fallback:
            # A key that is too long to declare must not stop the worker. Its own App can still send it.
            with suppress(FieldError):
                options = _options_of(task_type, registry[task_type])
                schema_of(DeclaredOptions, is_request=True).read(options)
                declared.append(options)
    return tuple(declared)


def _options_of(task_type: str, definition: Definition) -> DeclaredOptions:
    options = definition.options
    spec = options.spec(definition.name, b"", new_id=b"", clock=SystemClock())
    literal_name = definition.name.replace("{", "{{").replace("}", "}}")
    expires = options.expires_after
    declared = DeclaredOptions(
        task_type=task_type,
        queue=spec.queue,
        priority=spec.priority,
        timeout_ms=spec.timeout_ms,
        max_retries=-1 if options.max_retries is None else spec.max_retries,
        retry=spec.retry,
        expires_ms=0 if expires is None else duration_ms(expires, "expires"),
        result_ttl_ms=spec.result_ttl_ms,
        unique="" if options.unique is None else f"{literal_name}({options.unique})",
        unique_ttl_ms=0 if options.unique_ttl is None else duration_ms(options.unique_ttl, "unique_ttl"),
        flow=options.flow_templates,
        costs=tuple(each.cost if isinstance(each.cost, str) else "" for each in listed(options.rate, Rate)),
    )
    if not (fields := list(dict.fromkeys(_fields_of(declared)))):
        return declared
    defaults = tuple(_defaults(definition, fields))[:DECLARED_DEFAULTS_MAX]
    return declared._replace(parameters=definition.parameters.without_defaults(), defaults=defaults)


def _fields_of(declared: DeclaredOptions) -> Iterator[str]:
    templates = [declared.unique, *declared.costs]
    if (flow := declared.flow) is not None:
        templates += [flow.fair_key, flow.debounce_key, flow.breaker.key if flow.breaker else ""]
        templates += [each.key for each in flow.concurrency_limits] + [each.key for each in flow.rates]
    for template in templates:
        yield from (field for _, field, _, _ in Formatter().parse(template) if field)


def _defaults(definition: Definition, fields: list[str]) -> Iterator[tuple[str, str]]:
    parameters = key_signature(definition.function).parameters.values()
    values = {each.name: each.default for each in parameters if each.default is not each.empty}
    for field in fields:
        with suppress(LookupError, AttributeError, TypeError):  # its parameter has no default that has it
            if len(text := f"{{{field}}}".format_map(values)) <= TEXT_CHARS_MAX:
                yield field, text
