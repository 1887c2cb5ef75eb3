"""Messages that list flow-control keys, reopen them and set operator overrides."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from tq.bounds import Bounds, LongText, Since, Uuid
from tq.task import LimitSize, Name, NameOrEmpty, RateBurst, RatePeriodMs

SCOPES = ("queue", "type", "limit")
KEYS_SHOWN_MAX = 1_000
PAUSED, BROKEN = "paused", "broken"
"""Why a key is closed: a task asked for a pause, or its breaker has tripped."""


class ListLimits(NamedTuple):
    """List every override and up to `limit` keys: closed ones first, then by their waiting tasks."""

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


class ReopenLimit(NamedTuple):
    """End the pause and reset the breaker of a limit's key or, with None, of all its keys.

    name: the limit's name, or a paused task type.
    """

    name: Name
    key: NameOrEmpty | None = None


class Reopened(NamedTuple):
    """The result of reopening a limit's keys.

    keys: how many were closed. has_more: the request stopped at its bound, so send it again.
    """

    keys: int
    has_more: bool = False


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

    role: `concurrency`, `rate`, `breaker` or `fairness`; or `queue` or `type` for all tasks of one.
    name: the limit's name, which defaults to the task type. For a fairness key, the queue.
    waiting: pending tasks. is_holding: it admits none of them now.
    closed: PAUSED, BROKEN or empty.
    closed_until_ms: when the pause or cooldown ends. For a tripped key, 0 means that a task may probe.
    failures: a breaker's errors and timeouts since its last success.
    last_error, last_task_id: the latest of those failures, in one line, if this node has seen it.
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
    closed: Annotated[str, Since(3)] = ""
    closed_until_ms: Annotated[int, Since(3)] = 0
    failures: Annotated[int, Since(3)] = 0
    last_error: Annotated[LongText, Since(3)] = ""
    last_task_id: Annotated[Uuid | None, Since(3)] = None


class Limits(NamedTuple):
    """The flow-control keys in use, and the operators' overrides.

    `total_keys` includes the keys that are not listed.
    """

    keys: tuple[LimitKey, ...]
    overrides: tuple[LimitOverride, ...]
    total_keys: int
