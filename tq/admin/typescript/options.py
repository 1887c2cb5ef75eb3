"""Translates a task's options to those of the TypeScript SDK."""

import re
from collections.abc import Mapping
from datetime import datetime
from enum import IntEnum, StrEnum
from string import Formatter
from typing import Any, Literal, get_args, get_origin
from uuid import UUID

from tq.app.tasks.options import SubmitOptions
from tq.app.values.generics import bare
from tq.app.values.records import Member, is_root_model, members_of
from tq.client.flow import Concurrency, Debounce, Rate, listed
from tq.clock import SystemClock
from tq.errors import BadRequest
from tq.model.parsing import Duration, duration_ms, format_rate, parse_rate
from tq.model.retry import STRATEGIES, RetryPolicy
from tq.model.task import DEFAULT_MAX_RETRIES, DEFAULT_PRIORITY, DEFAULT_QUEUE

_UNIT_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_FIELD_PART = re.compile(r"(?<=\[)[^\]]+|[^.\[\]]+")
_KEY_TYPES = (Any, str, int, UUID)


class Templates:
    """Checks that TypeScript would format a task's templates as Python does.

    defaults, uuids: what the SDK must know about the fields that they name.
    """

    def __init__(self, parameters: Mapping[str, Member]) -> None:
        self.defaults: dict[str, object] = {}
        self.uuids: list[str] = []
        self._parameters = parameters

    def check(self, template: str | None, types: tuple[Any, ...] = _KEY_TYPES) -> str | None:
        """Return the template, or None if it is empty. Raises BadRequest."""
        for _, field, format_spec, conversion in Formatter().parse(template or ""):
            if field is None:
                continue
            member = self._find(field)
            if format_spec or conversion or member is None or not _formats_as(bare(member.hint), types):
                raise BadRequest(
                    f"TypeScript cannot format the template {template!r} as Python does; it may name only"
                    " strings, integers and UUIDs, without a format or a conversion"
                )
            if isinstance(member.default, str | int | float) and not isinstance(member.default, bool):
                self.defaults[field] = member.default
            if bare(member.hint) is UUID and field not in self.uuids:
                self.uuids.append(field)
        return template or None

    def _find(self, field: str) -> Member | None:
        first, *parts = _FIELD_PART.findall(field)
        member: Member | None = self._parameters.get(first, Member(Any))
        for part in parts:
            hint = member and bare(member.hint)
            if (members := members_of(hint, is_input=True)) is not None and not is_root_model(hint):
                member = members.get(part)
            elif (get_origin(hint) or hint) in (dict, list, Any):
                member = Member(get_args(hint)[-1] if get_args(hint) else Any)
            else:
                return None
        return member


def translate(options: SubmitOptions, templates: Templates) -> dict[str, object]:
    """Convert a task's options to TypeScript's, leaving out those that are not set. Raises BadRequest."""
    if (
        options.schedule_at
        or options.task_id
        or options.dependencies
        or isinstance(options.expires, datetime)
    ):
        raise BadRequest("a time, a task id or a dependency belongs to one send, and cannot be declared")
    spec = options.spec("task", b"", new_id=b"", clock=SystemClock())
    breaker, debounce = options.breaker, options.debounce
    debounce = debounce if isinstance(debounce, Debounce | None) else Debounce(debounce)
    return _without_none(
        queue=None if spec.queue == DEFAULT_QUEUE else spec.queue,
        priority=None if spec.priority == DEFAULT_PRIORITY else spec.priority,
        maxRetries=None if spec.max_retries == DEFAULT_MAX_RETRIES else spec.max_retries,
        timeout=_duration(options.timeout),
        retry=spec.retry and _retry(spec.retry),
        delay=_duration(options.delay),
        expires=_duration(options.expires),
        resultTtl=_duration(options.result_ttl),
        unique=templates.check(options.unique),
        uniqueKey=options.unique_key or None,
        uniqueTtl=_duration(options.unique_ttl) if spec.unique_key else None,
        metadata=dict(spec.metadata) or None,
        concurrency=[_concurrency(each, templates) for each in listed(options.concurrency, Concurrency)]
        or None,
        rate=[_rate(each, templates) for each in listed(options.rate, Rate)] or None,
        fairBy=templates.check(options.fair_by),
        debounce=debounce
        and _without_none(
            period=_duration(debounce.period),
            key=templates.check(debounce.key),
            maxWait=_duration(debounce.max_wait),
        ),
        breaker=breaker
        and _without_none(
            failures=breaker.failures,
            cooldown=_duration(breaker.cooldown),
            key=templates.check(breaker.key),
            name=breaker.name or None,
        ),
    )


def _concurrency(limit: Concurrency, templates: Templates) -> dict[str, object]:
    key, name = templates.check(limit.key), limit.name or None
    return _without_none(limit=limit.limit, key=key, name=name, ordered=limit.ordered or None)


def _rate(rate: Rate, templates: Templates) -> dict[str, object]:
    cost = templates.check(rate.cost, (Any, int, float)) if isinstance(rate.cost, str) else rate.cost
    return _without_none(
        rate=format_rate(*parse_rate(rate.rate)),
        key=templates.check(rate.key),
        name=rate.name or None,
        burst=None if rate.burst == 1 else rate.burst,
        cost=None if cost == 1 else cost,
    )


def _retry(policy: RetryPolicy) -> dict[str, object]:
    return _without_none(
        strategy=STRATEGIES[policy.strategy],
        base=_text_of(policy.base_ms),
        factor=policy.factor_permille / 1000,
        cap=_text_of(policy.cap_ms),
        jitter=policy.jitter_permille / 1000,
        delays=list(map(_text_of, policy.delays_ms)) or None,
    )


def _formats_as(hint: Any, types: tuple[Any, ...]) -> bool:
    if get_origin(hint) is Literal:
        return all(type(value) in types for value in get_args(hint))
    return hint in types or (isinstance(hint, type) and issubclass(hint, StrEnum | IntEnum))


def _duration(value: Duration | None) -> str | None:
    return None if value is None else _text_of(duration_ms(value, "a duration"))


def _text_of(ms: int) -> str:
    return next(f"{ms // size}{unit}" for unit, size in _UNIT_MS.items() if ms % size == 0)


def _without_none(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value is not None}
