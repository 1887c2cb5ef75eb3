"""The flow-control options of a task, and their conversion to a FlowSpec."""

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from tq.errors import BadRequest
from tq.messages.flow import WEIGHT_MAX, SetLimit
from tq.model.parsing import COST_EXAMPLE, Duration, cost_permille, duration_ms, fit_key, parse_rate
from tq.model.retry import DELAY_MS_MAX
from tq.model.task import (
    LIMIT_SIZE_MAX,
    NAME_CHARS_MAX,
    RATE_PERIOD_MS_MAX,
    UNIT_COST,
    BreakerSpec,
    ConcurrencySpec,
    FlowSpec,
    RateSpec,
    limits_problem,
)


@dataclass(frozen=True)
class Concurrency:
    """Limits how many tasks with the same key run at once, across all workers.

    key: in a decorator, a format string such as "{tenant}", filled from the arguments. In a `Task`, a
    literal.
    name: task types that give the same name share the limit.
    ordered: while a task waits for its retry, later tasks with its key wait too. Needs a limit of 1.
    """

    limit: int
    key: str = ""
    _: KW_ONLY
    name: str = ""
    ordered: bool = False

    def __post_init__(self) -> None:
        example = 'Concurrency(2, key="{tenant}")'
        _check_size(self.limit, "concurrency", example)
        _check_texts(self.key, self.name, example)
        if self.ordered and self.limit != 1:
            raise BadRequest(
                f"an ordered key needs a concurrency of 1, not {self.limit};"
                ' write Concurrency(1, key="{account}", ordered=True)'
            )


@dataclass(frozen=True)
class Rate:
    """Limits how often tasks with the same key start, across all workers: "10/s", "100/m" or "5/10s".

    key, name: see `Concurrency`.
    burst: how much of the rate an idle key can save up. At the default cost, that many tasks may start
    together.
    cost: how much of the rate one start uses. In a decorator it may be a parameter, as in "{tokens}". A task
    that costs more than `burst` starts once the key has saved up `burst`, and later tasks wait longer to make
    up the difference.
    """

    rate: str
    key: str = ""
    _: KW_ONLY
    name: str = ""
    burst: int = 1
    cost: float | str = 1

    def __post_init__(self) -> None:
        example = 'Rate("100/m", key="{tenant}", burst=10)'
        parse_rate(self.rate)
        _check_size(self.burst, "burst", example)
        _check_texts(self.key, self.name, example)
        if not isinstance(self.cost, str):
            cost_permille(self.cost)
        elif not (self.cost.startswith("{") and self.cost.endswith("}") and self.cost.count("{") == 1):
            raise BadRequest(
                f"cost is {self.cost!r:.80}; write a number or one parameter in braces, as in {COST_EXAMPLE}"
            )


@dataclass(frozen=True)
class Breaker:
    """A circuit breaker: stops starting a key's tasks after `failures` errors or timeouts in a row.

    Failures are counted across all workers. After each `cooldown`, one task runs as a probe. If the probe
    succeeds, the other tasks start again. A failed probe uses no retry, unless the breaker has been tripped
    for a day.
    key, name: see `Concurrency`.
    """

    failures: int
    cooldown: Duration
    key: str = ""
    _: KW_ONLY
    name: str = ""

    def __post_init__(self) -> None:
        example = 'Breaker(failures=5, cooldown="30s")'
        _check_size(self.failures, "failures", example)
        _check_texts(self.key, self.name, example)
        if not 0 < duration_ms(self.cooldown, "cooldown") <= RATE_PERIOD_MS_MAX:
            raise BadRequest(
                f"cooldown is {self.cooldown!r}; it must be from 1 ms to 30 days, as in {example}"
            )


@dataclass(frozen=True)
class Debounce:
    """Merges repeated sends with the same key into one task, which runs with the latest arguments.

    The task is due `period` after the last send.

    key: see `Concurrency`.
    max_wait: the task is due at most this long after the first send.
    """

    period: Duration
    key: str = ""
    _: KW_ONLY
    max_wait: Duration | None = None

    def __post_init__(self) -> None:
        example = 'Debounce("2s", key="{doc_id}", max_wait="1m")'
        _check_texts(self.key, "", example)
        for name, value in (("debounce", self.period), ("max_wait", self.max_wait)):
            if (name == "debounce" or value is not None) and not 0 < _ms(value, name) <= DELAY_MS_MAX:
                raise BadRequest(f"{name} is {value!r}; it must be from 1 ms to a year, as in {example}")


type ConcurrencyLike = Concurrency | int | Sequence[Concurrency | int]
type RateLike = Rate | str | Sequence[Rate | str]
type DebounceLike = Debounce | Duration


def flow_spec(
    concurrency: ConcurrencyLike | None = None,
    rate: RateLike | None = None,
    fair_by: str = "",
    debounce: DebounceLike | None = None,
    breaker: Breaker | None = None,
    *,
    has_templates: bool = False,
) -> FlowSpec | None:
    """Validate the options, or return None if none is set. Raises BadRequest.

    has_templates: leave the keys as they are, and accept a cost that the caller evaluates.
    """
    if (
        concurrency is None
        and rate is None
        and debounce is None
        and breaker is None
        and fair_by in ("", None)
    ):
        return None
    key_of: Callable[[str], str] = str if has_templates else fit_key
    _check_texts(fair_by or "", "", 'fair_by="{tenant}"')
    fields: dict[str, Any] = {"fair_key": key_of(fair_by or "")}
    if debounce is not None:
        debounce = debounce if isinstance(debounce, Debounce) else Debounce(debounce)
        fields.update(debounce_ms=_ms(debounce.period, "debounce"), debounce_key=key_of(debounce.key))
        fields.update(debounce_max_wait_ms=_ms(debounce.max_wait, "max_wait"))
    if breaker is not None:
        if not isinstance(breaker, Breaker):
            raise BadRequest(f'breaker is {breaker!r:.80}; write Breaker(failures=5, cooldown="30s")')
        cooldown_ms = _ms(breaker.cooldown, "cooldown")
        fields["breaker"] = BreakerSpec(breaker.failures, cooldown_ms, key_of(breaker.key), breaker.name)
    places = [
        ConcurrencySpec(one.limit, key_of(one.key), one.name, bool(one.ordered))
        for one in listed(concurrency, Concurrency)
    ]
    rates = [
        RateSpec(*parse_rate(one.rate), one.burst, key_of(one.key), one.name, _known_cost(one, has_templates))
        for one in listed(rate, Rate)
    ]
    for option, limits in (("concurrency", places), ("rate", rates)):
        if len(limits) > 1 and (problem := limits_problem(limits)):
            raise BadRequest(f"{option} {problem}, as in {_LIST_EXAMPLES[option]}")
    flow = FlowSpec(**fields).with_limits(places, rates)
    return None if flow == _NO_FLOW else flow


_NO_FLOW = FlowSpec()
_LIST_EXAMPLES = {
    "concurrency": '[Concurrency(50, name="llm"), Concurrency(2, key="{tenant}")]',
    "rate": '[Rate("15/s", name="llm"), Rate("500/m", name="llm-minute")]',
}


def listed[Limit: (Concurrency, Rate)](option: Any, cls: type[Limit]) -> list[Limit]:
    """Return the limits of a `concurrency` or `rate` option, in any of its forms. Raises BadRequest."""
    given: Sequence[Any] = () if option is None else option if isinstance(option, list | tuple) else (option,)
    return [one if isinstance(one, cls) else cls(one) for one in given]


def _known_cost(rate: Rate, has_templates: bool) -> int:
    if not isinstance(rate.cost, str):
        return cost_permille(rate.cost)
    if not has_templates:
        raise BadRequest(
            f"cost is {rate.cost!r:.80}, but only a task function has parameters; write cost=500"
        )
    return UNIT_COST


def clear_request(queue: str | None, task_type: str | None, name: str | None, key: str | None) -> SetLimit:
    """Build the request that clears an override. Raises BadRequest unless exactly one target is given."""
    targets = (("queue", queue), ("type", task_type), ("limit", name))
    given = [SetLimit(scope, target) for scope, target in targets if target is not None]
    if len(given) != 1:
        raise BadRequest("an override applies to a queue, a task type or a limit's name; give exactly one")
    if key is None:
        return given[0]
    if not key or not isinstance(key, str):
        raise BadRequest(f"key is {key!r:.80}; give a string, or leave it out to override every key")
    return _checked(given[0]._replace(key=fit_key(key)))


def set_request(
    target: SetLimit, concurrency: int | None, rate: str | None, burst: int | None, weight: int | None
) -> SetLimit:
    """Add the values that are not None to a request from `clear_request`. Raises BadRequest."""
    values, period_ms = {}, target.rate_period_ms
    if concurrency is not None:
        values["concurrency"] = Concurrency(concurrency).limit
    if rate is not None:
        values["rate"], period_ms = parse_rate(rate)
    if burst is not None:
        _check_size(burst, "burst", "burst=10")
        values["burst"] = burst
    if weight is not None:
        if type(weight) is not int or not 1 <= weight <= WEIGHT_MAX:
            raise BadRequest(f"weight is {weight!r:.80}; it must be a number from 1 to {WEIGHT_MAX}")
        values["weight"] = weight
    if not values:
        raise BadRequest(
            "an override needs a concurrency such as 5, a rate such as 10/s, a burst or a weight"
        )
    return _checked(target.with_values(values, period_ms))


def _checked(request: SetLimit) -> SetLimit:
    if error := request.find_error():
        raise error
    return request


def _ms(value: Duration | None, name: str) -> int:
    return 0 if value is None else duration_ms(value, name)


def _check_size(value: object, name: str, example: str) -> None:
    if type(value) is not int or not 1 <= value <= LIMIT_SIZE_MAX:
        raise BadRequest(
            f"{name} is {value!r:.80}; it must be a number from 1 to {LIMIT_SIZE_MAX}, as in {example}"
        )


def _check_texts(key: object, name: object, example: str) -> None:
    if not isinstance(key, str):
        raise BadRequest(f"the key is {key!r:.80}; it must be a string, as in {example}")
    if not isinstance(name, str) or fit_key(name) != name:
        raise BadRequest(
            f"name is {name!r:.80}; it must be at most {NAME_CHARS_MAX} printable characters,"
            ' such as "vendor"'
        )
