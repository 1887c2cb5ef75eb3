"""Views of flow control."""

from __future__ import annotations

from tq.json_views.values import BOOLEAN, INTEGER, TEXT, one_of
from tq.json_views.view import Field, View, array, nullable, or_null
from tq.messages.flow import SCOPES, LimitKey, LimitOverride, Limits
from tq.parsing import format_rate


def _rate(limit: LimitKey | LimitOverride) -> str | None:
    return format_rate(limit.rate_count, limit.rate_period_ms) if limit.rate_count else None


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
