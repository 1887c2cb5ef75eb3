"""Views of flow control."""

from tq.json_views.values import BOOLEAN, ID, INTEGER, NUMBER, SECONDS, TEXT, TIME, one_of
from tq.json_views.view import Field, View, array, nullable, or_null
from tq.messages.flow import BROKEN, PAUSED, SCOPES, LimitKey, LimitOverride, Limits, Reopened
from tq.model.parsing import format_rate
from tq.model.task import UNIT_COST, BreakerSpec, ConcurrencySpec, FlowSpec, RateSpec


def _rate(limit: LimitKey | LimitOverride) -> str | None:
    return format_rate(limit.rate_count, limit.rate_period_ms) if limit.rate_count else None


def _burst(limit: LimitKey | LimitOverride) -> int | None:
    return limit.rate_burst or None if limit.rate_count or type(limit) is LimitOverride else None


def _cost(rate: RateSpec) -> float:
    return (
        rate.cost_permille / UNIT_COST if rate.cost_permille % UNIT_COST else rate.cost_permille // UNIT_COST
    )


CONCURRENCY = View[ConcurrencySpec](
    "ConcurrencyShown",
    Field("limit", INTEGER),
    Field("key", TEXT),
    Field("name", TEXT),
    Field("ordered", BOOLEAN, "is_ordered"),
)
RATE = View[RateSpec](
    "RateShown",
    Field("limit", TEXT, lambda rate: format_rate(rate.limit, rate.period_ms)),
    Field("key", TEXT),
    Field("name", TEXT),
    Field("burst", INTEGER),
    Field("cost", NUMBER, _cost, default=1, only_if="has_cost"),
)
BREAKER = View[BreakerSpec](
    "BreakerShown",
    Field("failures", INTEGER),
    Field("cooldown_seconds", SECONDS, "cooldown_ms"),
    Field("key", TEXT),
    Field("name", TEXT),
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
    Field("burst", nullable(INTEGER), _burst),
    Field("weight", INTEGER, description="A fairness key's starts per turn.", default=1, only_if="weight"),
)
OVERRIDE = View[LimitOverride](
    "OverrideShown",
    Field("scope", one_of(SCOPES)),
    Field("name", TEXT),
    Field("key", TEXT, description="Absent if it applies to all keys.", default="", only_if="key"),
    *_SIZE,
    Field(
        "unused", BOOLEAN, "is_unused", "No task uses this target now.", default=False, only_if="is_unused"
    ),
)
KEY = View[LimitKey](
    "KeyShown",
    Field("role", one_of(("concurrency", "rate", "breaker", "fairness", "queue", "type"))),
    Field("name", TEXT),
    Field("key", TEXT),
    *_SIZE,
    Field("running", INTEGER),
    Field("waiting", INTEGER),
    Field("holding", BOOLEAN, "is_holding"),
    Field(
        "closed", one_of((PAUSED, BROKEN)), description="Absent unless it is.", default=None, only_if="closed"
    ),
    Field(
        "closed_until",
        TIME,
        "closed_until_ms",
        "Absent once a tripped key may be probed.",
        default=None,
        only_if="closed_until_ms",
    ),
    Field(
        "failures", INTEGER, description="A breaker's, since its last success.", default=0, only_if="failures"
    ),
    Field(
        "last_error", TEXT, description="Of the latest such failure.", default=None, only_if="last_task_id"
    ),
    Field("last_task_id", ID, description="The task that had it.", default=None, only_if="last_task_id"),
)
LIMITS = View[Limits](
    "LimitList",
    Field("keys", array(KEY)),
    Field("overrides", array(OVERRIDE)),
    Field("total_keys", INTEGER),
)
REOPENED = View[Reopened](
    "Reopened",
    Field("keys", INTEGER, description="How many were closed."),
    Field("has_more", BOOLEAN, description="More keys are closed; send the request again."),
)
