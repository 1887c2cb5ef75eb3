"""Views of flow control."""

from __future__ import annotations

from tq.json_views.values import BOOLEAN, INTEGER, SECONDS, TEXT, one_of
from tq.json_views.view import Field, View, array, nullable, or_null
from tq.messages.flow import SCOPES, LimitKey, LimitOverride, Limits
from tq.parsing import format_rate
from tq.task import FlowSpec


def _rate(limit: FlowSpec | LimitKey | LimitOverride) -> str | None:
    return format_rate(limit.rate_count, limit.rate_period_ms) if limit.rate_count else None


CONCURRENCY = View[FlowSpec](
    "ConcurrencyShown",
    Field("limit", INTEGER, "concurrency"),
    Field("key", TEXT, "concurrency_key"),
    Field("name", TEXT, "concurrency_name"),
    Field("ordered", BOOLEAN, "is_ordered"),
)
RATE = View[FlowSpec](
    "RateShown",
    Field("limit", TEXT, _rate),
    Field("key", TEXT, "rate_key"),
    Field("name", TEXT, "rate_name"),
    Field("burst", INTEGER, "rate_burst"),
)
DEBOUNCE = View[FlowSpec](
    "DebounceShown",
    Field("period_seconds", SECONDS, "debounce_ms"),
    Field("key", TEXT, "debounce_key"),
    Field("max_wait_seconds", or_null(SECONDS), "debounce_max_wait_ms"),
)
_SIZE = (
    Field("concurrency", or_null(INTEGER)),
    Field("rate", nullable(TEXT), _rate),
    Field("burst", nullable(INTEGER), lambda limit: limit.rate_burst if limit.rate_count else None),
)
OVERRIDE = View[LimitOverride]("OverrideShown", Field("scope", one_of(SCOPES)), Field("name", TEXT), *_SIZE)
KEY = View[LimitKey](
    "KeyShown",
    Field("role", one_of(("concurrency", "rate", "fairness", "queue", "type"))),
    Field("name", TEXT),
    Field("key", TEXT),
    *_SIZE,
    Field("running", INTEGER),
    Field("waiting", INTEGER),
    Field("holding", BOOLEAN, "is_holding"),
)
LIMITS = View[Limits](
    "LimitList",
    Field("keys", array(KEY)),
    Field("overrides", array(OVERRIDE)),
    Field("total_keys", INTEGER),
)
