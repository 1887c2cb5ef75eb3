"""The flow-control fields of a submitted task, and the bodies of the limits endpoints."""

from collections.abc import Mapping
from operator import itemgetter
from typing import Annotated, Any, Literal, Self, TypeAlias

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from tq.broker.api.rest.models.types import OR_NULL, LimitSize, Name, NameOrEmpty, Timeout
from tq.errors import BadRequest
from tq.messages.flow import WEIGHT_MAX
from tq.model.parsing import cost_permille, parse_rate
from tq.model.task import (
    COST_MAX,
    LIMITS_MAX,
    BreakerSpec,
    ConcurrencySpec,
    FlowSpec,
    RateSpec,
    limits_problem,
)


def _check_rate(text: str) -> str:
    try:
        parse_rate(text, "it")
    except BadRequest as error:
        raise ValueError(error.text) from None
    return text


Scope: TypeAlias = Literal["queue", "type", "limit"]
_RATE_PATTERN = "^[1-9][0-9]{0,5}/(([1-9][0-9]{0,3})?(ms|s|m)|([1-9][0-9]?)?h|[1-9]?d)$"
"""The usual forms, for the schema. `parse_rate` also accepts other durations."""
RateText: TypeAlias = Annotated[
    str,
    AfterValidator(_check_rate),
    Field(description="Starts per period.", examples=["100/m"], json_schema_extra={"pattern": _RATE_PATTERN}),
]
_Key: TypeAlias = Annotated[NameOrEmpty, OR_NULL, Field(description="Each key is counted separately.")]
_Name: TypeAlias = Annotated[NameOrEmpty, OR_NULL, Field(description="Shares the limit between task types.")]


class _Body(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")


class ConcurrencyBody(_Body):
    """A concurrency limit.

    At most `limit` tasks per key run at once. `ordered` (with limit 1) keeps the key between attempts.
    """

    model_config = ConfigDict(
        json_schema_extra={
            "anyOf": [
                {"properties": {"limit": {"const": 1}}},
                {"properties": {"ordered": {"enum": [False, None]}}},
            ]
        }
    )

    limit: LimitSize
    key: _Key = ""
    name: _Name = ""
    ordered: Annotated[bool, OR_NULL] = False

    @model_validator(mode="after")
    def _check_ordered(self) -> Self:
        if self.ordered and self.limit != 1:
            raise ValueError("an ordered key needs a limit of 1")
        return self

    def spec(self) -> ConcurrencySpec:
        return ConcurrencySpec(self.limit, self.key, self.name, self.ordered)


class RateBody(_Body):
    """Limits the starts per key. A start takes `cost` from a bucket that holds up to `burst`."""

    limit: RateText
    key: _Key = ""
    name: _Name = ""
    burst: Annotated[LimitSize, OR_NULL] = 1
    cost: Annotated[float, Field(ge=0, le=COST_MAX), OR_NULL] = 1

    def spec(self) -> RateSpec:
        return RateSpec(*parse_rate(self.limit), self.burst, self.key, self.name, cost_permille(self.cost))


def _check_together(limits: Any) -> Any:
    if problem := limits_problem([limit.spec() for limit in limits]):
        raise ValueError(problem)
    return limits


_SEVERAL = Field(max_length=LIMITS_MAX, description="In place of the single one. Names must differ.")
ConcurrencyBodies: TypeAlias = Annotated[list[ConcurrencyBody], _SEVERAL, AfterValidator(_check_together)]
RateBodies: TypeAlias = Annotated[list[RateBody], _SEVERAL, AfterValidator(_check_together)]


class BreakerBody(_Body):
    """A circuit breaker.

    After `failures` errors or timeouts in a row, the key's tasks wait, and one probes per cooldown.
    """

    failures: LimitSize
    cooldown_seconds: Timeout
    key: _Key = ""
    name: _Name = ""


class ReopenBody(_Body):
    """Names a limit, or a paused task type. Without `key`, all its keys are reopened."""

    name: Name
    key: NameOrEmpty | None = None


class DebounceBody(_Body):
    """Collapses the submits for a key into one task with the latest payload."""

    period_seconds: Timeout
    key: _Key = ""
    max_wait_seconds: Timeout | None = None


class OverrideBody(_Body):
    """The values to change. One that is omitted stays, and null returns one to what the tasks declare."""

    model_config = ConfigDict(json_schema_extra={"minProperties": 1})

    concurrency: LimitSize | None = None
    rate: RateText | None = None
    burst: LimitSize | None = None
    weight: Annotated[int, Field(ge=1, le=WEIGHT_MAX, description="Needs a queue and a key.")] | None = None


_read_flow = itemgetter(
    "concurrency", "concurrency_limits", "rate", "rates", "breaker", "fair_key", "debounce"
)


def flow_of(sent: Mapping[str, Any]) -> FlowSpec | None:
    """Combine the fields of a NewTask."""
    concurrency, concurrency_limits, rate, rates, breaker, fair_key, debounce = given = _read_flow(sent)
    if not any(given):
        return None
    flow = FlowSpec(fair_key=fair_key).with_limits(
        [limit.spec() for limit in ([concurrency] if concurrency else concurrency_limits or ())],
        [limit.spec() for limit in ([rate] if rate else rates or ())],
    )
    if breaker is not None:
        flow = flow._replace(
            breaker=BreakerSpec(breaker.failures, breaker.cooldown_seconds, breaker.key, breaker.name)
        )
    if debounce is not None:
        flow = flow._replace(
            debounce_ms=debounce.period_seconds,
            debounce_key=debounce.key,
            debounce_max_wait_ms=debounce.max_wait_seconds or 0,
        )
    return flow
