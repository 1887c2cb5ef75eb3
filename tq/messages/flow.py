"""Messages that list flow-control keys and set operator overrides."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from tq.bounds import Bounds
from tq.task import LimitSize, Name, RateBurst, RatePeriodMs

SCOPES = ("queue", "type", "limit")
KEYS_SHOWN_MAX = 1_000


class ListLimits(NamedTuple):
    """List every override and up to `limit` keys, those with the most waiting tasks first."""

    limit: Annotated[int, Bounds(0, KEYS_SHOWN_MAX)] = 100


class SetLimit(NamedTuple):
    """Replace the override of a queue, task type or limit. With no concurrency and no rate, clear it.

    scope: one of SCOPES.
    """

    scope: Name
    name: Name
    concurrency: LimitSize = 0
    rate_count: LimitSize = 0
    rate_period_ms: RatePeriodMs = 1_000
    rate_burst: RateBurst = 1


class LimitOverride(NamedTuple):
    """An override; see `SetLimit`."""

    scope: str
    name: str
    concurrency: int
    rate_count: int
    rate_period_ms: int
    rate_burst: int


class LimitKey(NamedTuple):
    """A key in use, with its size after overrides.

    role: `concurrency`, `rate` or `fairness`; or `queue` or `type` for the total that an override limits.
    name: the limit's name, which defaults to the task type. For a fairness key, the queue.
    waiting: pending tasks. is_holding: it admits none of them now.
    """

    role: str
    name: str
    key: str
    concurrency: int
    rate_count: int
    rate_period_ms: int
    rate_burst: int
    running: int
    waiting: int
    is_holding: bool


class Limits(NamedTuple):
    """`total_keys` includes the keys that are not listed."""

    keys: tuple[LimitKey, ...]
    overrides: tuple[LimitOverride, ...]
    total_keys: int
