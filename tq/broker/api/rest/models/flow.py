"""The flow-control fields of a submitted task, and the bodies of the limits endpoints."""

from __future__ import annotations

from typing import Annotated, Literal, Self, TypeAlias

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from tq.broker.api.rest.models.types import OR_NULL, LimitSize, NameOrEmpty, Timeout
from tq.errors import BadRequest
from tq.parsing import parse_rate
from tq.task import FlowSpec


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
    """At most `limit` tasks per key run at once. `ordered` (with limit 1) keeps the key between attempts."""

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


class RateBody(_Body):
    """Limits the starts per key. `burst` tasks may start together after a pause."""

    limit: RateText
    key: _Key = ""
    name: _Name = ""
    burst: Annotated[LimitSize, OR_NULL] = 1


class DebounceBody(_Body):
    """Collapses the submits for a key into one task with the latest payload."""

    period_seconds: Timeout
    key: _Key = ""
    max_wait_seconds: Timeout | None = None


class OverrideBody(_Body):
    """Set `concurrency`, `rate` or both."""

    model_config = ConfigDict(
        json_schema_extra={
            "anyOf": [
                {"required": ["concurrency"], "properties": {"concurrency": {"type": "integer"}}},
                {"required": ["rate"], "properties": {"rate": {"type": "string"}}},
            ]
        }
    )

    concurrency: LimitSize | None = None
    rate: RateText | None = None
    burst: Annotated[LimitSize, OR_NULL] = 1


def flow_of(
    concurrency: ConcurrencyBody | None, rate: RateBody | None, fair_key: str, debounce: DebounceBody | None
) -> FlowSpec | None:
    if concurrency is None and rate is None and not fair_key and debounce is None:
        return None
    flow = FlowSpec(fair_key=fair_key)
    if concurrency is not None:
        flow = FlowSpec(concurrency.limit, concurrency.key, concurrency.name, concurrency.ordered, *flow[4:])
    if rate is not None:
        count, period_ms = parse_rate(rate.limit)
        flow = flow._replace(
            rate_count=count,
            rate_period_ms=period_ms,
            rate_burst=rate.burst,
            rate_key=rate.key,
            rate_name=rate.name,
        )
    if debounce is not None:
        flow = flow._replace(
            debounce_ms=debounce.period_seconds,
            debounce_key=debounce.key,
            debounce_max_wait_ms=debounce.max_wait_seconds or 0,
        )
    return flow
