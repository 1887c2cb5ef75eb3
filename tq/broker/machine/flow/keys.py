"""The state of one flow-control key: its size, what uses it, and when it next admits a task."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from tq.messages.flow import BROKEN, PAUSED
from tq.model.task import NAME_CHARS_MAX, UNIT_COST, FlowSpec

if TYPE_CHECKING:
    from tq.broker.machine.flow.tree import Node

CONCURRENCY, RATE, BREAKER, FAIRNESS = "concurrency", "rate", "breaker", "fairness"
"""The kinds of flow-control key that a task can declare, which are called roles."""
RESIZABLE_ROLES = CONCURRENCY, RATE
"""The kinds of key whose size an override can change, in sorted order."""
QUEUE, TYPE, LIMIT = "queue", "type", "limit"
"""What an override can apply to: a queue, a task type or a named limit.

The first two are also the roles of caps, which are the keys that count a whole queue or task type.
"""

KeyId: TypeAlias = tuple[str, str, str]
"""Identifies a key as (role, name, key). The name is that of the limit, or the queue for a fairness key."""
OverrideId: TypeAlias = tuple[str, ...]
"""Identifies an override as (scope, name), or as (scope, name, key) for that of one key."""

KEY_PREFIX, OVERRIDE_PREFIX, RESIZE_PREFIX = "quota/", "override/", "resize/"
"""The prefixes of flow control's rows in the META table. They sort after the row of the version."""
ENDED_OWNER = b"ended:"
"""The prefix of an ordered key's owner once that task has ended.

It keeps a new task with the same id from taking over the key.
"""
CATCH_UP_US = 10_000
"""How late a start may be and still be counted as on time, so that delays do not lower a fast rate.

Ticks are a few milliseconds apart.
"""
FAST_INTERVAL_US = 100_000
"""The interval between starts below which a rate counts as fast, and makes up for late starts."""
DEBT_US_MAX = 2**62
"""The latest time to which task costs can push a rate's next start, so that times fit in 64 bits."""


class Size(NamedTuple):
    """The concurrency, rate and burst that a key allows. A concurrency or rate count of 0 means no limit."""

    concurrency: int = 0
    rate_count: int = 0
    rate_period_ms: int = 0
    rate_burst: int = 0
    is_ordered: bool = False

    @property
    def interval_us(self) -> int:
        return self.rate_count and -(-self.rate_period_ms * 1000 // self.rate_count)

    @property
    def overridden_burst(self) -> int:
        """The burst that an override sets, or 0 if it sets none.

        An override that has a period and no rate has only a placeholder in `rate_burst`.
        """
        return self.rate_burst if self.rate_count or not self.rate_period_ms else 0


UNLIMITED = Size()
SIZES_MAX = 1_024
_shared_size = lru_cache(SIZES_MAX, typed=True)(Size)
"""A caching constructor of `Size`. Keys of one limit share it, which saves memory and cache misses."""


class Resize(NamedTuple):
    """The stored progress of applying a changed override to every key of the limit `name`.

    since_ms: the time of the latest change, as of which keys are resized.
    cursor: the keys before this id have their new size.
    before: the (scope, size) of the name's overrides before the first change. It gives the size of a key
    whose row has none.
    """

    name: str
    since_ms: int
    cursor: KeyId
    before: tuple[tuple[str, Size], ...]


class Closure(NamedTuple):
    """The state of a key's pause and breaker; see `closures`.

    until_ms: no task starts before this time. Its timer resets it to 0.
    failures: a breaker's errors and timeouts since its last success.
    is_broken: after `until_ms` it admits only one task at a time, the probe.
    probe_token: the lease token of the latest probe, which `is_probing` while it holds the lease.
    forget_ms: until when an unused breaker keeps its state.
    broken_ms: since when it `is_broken`, including any trials.
    results: the step results that probes have saved since one last failed.
    has_saved_failure: the latest probe has handled a failure, so its further results do not count.
    trial_until_ms: it has recovered by results, and an attempt that starts before this time can undo that.
    failed_trials: how often that has happened since `broken_ms`.
    reason: an operator's, for the pause of a task type.
    """

    until_ms: int = 0
    failures: int = 0
    is_broken: bool = False
    probe_token: int = 0
    is_probing: bool = False
    forget_ms: int = 0
    broken_ms: int = 0
    results: int = 0
    has_saved_failure: bool = False
    trial_until_ms: int = 0
    failed_trials: int = 0
    reason: str = ""

    @property
    def is_holding(self) -> bool:
        return bool(self.until_ms) or self.is_probing

    @property
    def label(self) -> str:
        """The key's status: BROKEN if tripped, PAUSED, or empty if its breaker is only counting failures."""
        return BROKEN if self.is_broken else PAUSED if self.until_ms else ""

    def record(self) -> tuple[object, ...]:
        """Return the fields to store, leaving out those of versions 4 and 9 while they are unset."""
        if self.reason:
            return self
        return self[:-1] if any(self[_RELEASED_CLOSURE_FIELDS:]) else self[:_RELEASED_CLOSURE_FIELDS]


_RELEASED_CLOSURE_FIELDS = Closure._fields.index("results")
NO_CLOSURE = Closure()


class Reservation(NamedTuple):
    """A costly pending task for which a rate saves up tokens.

    It goes before the key's other tasks whenever it can start.

    cost: the key is throttled until it can pay this much. Its timer resets it to 0.
    """

    task_id: bytes
    cost: int


class Key:
    """The state of one key of a limit, one fairness key, or the cap on a whole queue or task type.

    declared, size: as last submitted, and after the overrides that have reached it. The cap of a task type
    takes `declared` from the type's own rate, for its burst.
    tasks, waiting: the live and the pending tasks that name it.
    running: its leases, including revoked ones that are not yet settled.
    owner: the id of the ordered task that keeps it between attempts, or empty. It follows ENDED_OWNER while
    that task winds down.
    arrival_us: the theoretical arrival time of GCRA, in log time.
    is_throttled: the rate admits no start. It is stored, because an entry runs a bounded number of timers.
    turn: the sequence number at which a fairness key was last served. It is at least 1 if the key has other
    state, so that the key has a row.
    served: the starts that a fairness key with a weight has had in its current turn.
    nodes: its tree nodes, by parent.
    closure: None unless it is paused or its breaker has counted a failure.
    """

    __slots__ = (
        "arrival_us",
        "closure",
        "declared",
        "due_ms",
        "id",
        "is_open",
        "is_throttled",
        "nodes",
        "owner",
        "reservation",
        "running",
        "served",
        "size",
        "tasks",
        "turn",
        "waiting",
    )

    def __init__(self, key_id: KeyId) -> None:
        self.id = key_id
        self.declared = self.size = UNLIMITED
        self.tasks = self.waiting = self.running = 0
        self.owner = b""
        self.arrival_us = self.due_ms = self.turn = self.served = 0
        self.is_throttled = False
        self.is_open = True
        self.closure: Closure | None = None
        self.reservation: Reservation | None = None
        self.nodes: dict[Node, Node] = {}

    @property
    def is_cap(self) -> bool:
        return self.id[0] in (QUEUE, TYPE)

    @property
    def is_full(self) -> bool:
        return 0 < self.size.concurrency <= self.running

    def admits(self, task_id: bytes | None) -> bool:
        """Whether this task may start now, if it can pay its cost. An ordered key admits only its owner."""
        if self.is_throttled or 0 < self.size.concurrency <= self.running:
            return False
        return (not self.owner or self.owner == task_id) and not (self.closure and self.closure.is_holding)

    @property
    def opens_us(self) -> int:
        """The time at which the key's rate next allows a start, in microseconds."""
        opens_us = self.arrival_us - (self.size.rate_burst - 1) * self.size.interval_us
        if self.reservation is not None and self.reservation.cost and self.size.rate_count:
            return max(opens_us, self.affords_ms(self.reservation.cost) * 1000)
        return opens_us

    def affords_ms(self, cost: int) -> int:
        """Return when the rate will have saved up this cost, or its whole burst if that is less.

        Rounding down makes up for rounding up each charge.
        """
        _, count, period_ms, burst, _ = self.size
        spare = max(0, burst * UNIT_COST - cost)
        return (self.arrival_us - spare * period_ms // count) // 1000

    def timer_ms(self) -> int:
        """Return when to reopen the key or, if it is unused, to forget it. 0 means that it needs no timer."""
        closure = self.closure or NO_CLOSURE
        if self.is_throttled:
            return max(-(-self.opens_us // 1000), closure.until_ms)
        if closure.until_ms or self.tasks or self.is_cap:
            return closure.until_ms
        return max(-(-self.arrival_us // 1000), closure.forget_ms)

    def count_start(self, ready_ms: int, now_ms: int, cost: int) -> None:
        """Take a start's cost from the rate, for a task that has been pending since `ready_ms`."""
        _, count, period_ms, burst, _ = self.size
        charge_us = -(-cost * period_ms // count)
        start_us = now_us = now_ms * 1000
        if self.arrival_us and charge_us < FAST_INTERVAL_US:
            start_us = max(ready_ms * 1000, now_us - CATCH_UP_US)
        self.arrival_us = max(self.arrival_us, start_us) + min(charge_us, DEBT_US_MAX)
        self.is_throttled = self.arrival_us - (burst - 1) * -(-period_ms * 1000 // count) > now_us

    def resize(self, size: Size, since_ms: int, now_ms: int, *, keeps_tokens: bool) -> None:
        """Change the key's limits.

        Starts that the old rate still counted at `since_ms` are repaid at the new one.

        keeps_tokens: a lower burst forgives as many starts as it takes away, so that it delays no start
        beyond what the new size alone would.
        """
        old_us, since_us = self.size.interval_us, since_ms * 1000
        forgiven = max(self.size.rate_burst - size.rate_burst, 0) if keeps_tokens else 0
        self.size = size
        if self.arrival_us > since_us:
            debt_us = (self.arrival_us - since_us) * size.interval_us // old_us
            self.arrival_us = since_us + min(max(debt_us - forgiven * size.interval_us, 0), DEBT_US_MAX)
        self._review_throttle(now_ms)

    def refund(self, cost: int, charged_ms: int, now_ms: int) -> None:
        """Return to the rate a cost that it paid at `charged_ms`, less the tokens that it has regained since.

        Without the charges that much might have overflowed, so returning it could exceed the burst.
        """
        _, count, period_ms, _, _ = self.size
        refund_us = cost * period_ms // count - (now_ms - charged_ms) * 1000
        self.arrival_us -= max(0, min(refund_us, self.arrival_us - now_ms * 1000))
        self._review_throttle(now_ms)

    def _review_throttle(self, now_ms: int) -> None:
        self.is_throttled = self.opens_us > now_ms * 1000
        if self.reservation is not None and not self.is_throttled:
            self.reservation = self.reservation._replace(cost=0)

    def record(self, *, with_size: bool = False) -> tuple[object, ...] | None:
        """Return the key's row for the store, or None if it needs none.

        A fairness key needs none until it is served, and a breaker none until a failure.
        """
        if self.closure is None and (self.id[0] == BREAKER or (self.id[0] == FAIRNESS and not self.turn)):
            return None
        row = *self.id, self.declared, self.owner, self.arrival_us, self.is_throttled, self.turn
        if self.closure is None and self.reservation is None and not self.served:
            return (*row, self.size) if with_size else row
        return (
            *row,
            self.size if with_size else None,
            self.closure and self.closure.record(),
            self.reservation,
            *([self.served] if self.served else []),
        )


def key_from_record(record: Any) -> Key:
    key = Key((record[0], record[1], record[2]))
    key.declared = Size(*record[3])
    key.owner, key.arrival_us, key.is_throttled, key.turn = record[4:8]
    size, closure, reservation, served = (*record[8:], None, None, None, None)[:4]
    key.served = served or 0
    key.size = Size(*size) if size else UNLIMITED
    key.closure = Closure(*closure) if closure else None
    key.reservation = Reservation(*reservation) if reservation else None
    return key


def row_name(key_id: KeyId) -> str:
    """Return the name of a key's row.

    Names and keys are single lines, so a newline separates them unambiguously.
    """
    return KEY_PREFIX + "\n".join(key_id)


def declared_keys(flow: FlowSpec, queue: str, task_type: str) -> list[tuple[KeyId, Size]]:
    """Return the keys that a task names, in this order: concurrency limits, rates, breaker, fairness."""
    found: list[tuple[KeyId, Size]] = []
    if flow.concurrency:
        size = _shared_size(flow.concurrency, 0, 0, 0, flow.is_ordered)
        found.append(((CONCURRENCY, flow.concurrency_name or task_type, flow.concurrency_key), size))
        for limit, key, name, _ in flow.more_concurrency:
            found.append((_unused_id(found, CONCURRENCY, name or task_type, key), _shared_size(limit)))
    if flow.rate_count:
        size = _shared_size(0, flow.rate_count, flow.rate_period_ms, flow.rate_burst)
        found.append(((RATE, flow.rate_name or task_type, flow.rate_key), size))
        for limit, period_ms, burst, key, name, _ in flow.more_rates:
            size = _shared_size(0, limit, period_ms, burst)
            found.append((_unused_id(found, RATE, name or task_type, key), size))
    if flow.breaker is not None:
        found.append(((BREAKER, flow.breaker.name or task_type, flow.breaker.key), UNLIMITED))
    if flow.fair_key:
        found.append(((FAIRNESS, queue, flow.fair_key), UNLIMITED))
    return found


def _unused_id(found: list[tuple[KeyId, Size]], role: str, name: str, key: str) -> KeyId:
    """Return a key id that the task does not have yet.

    A task's second limit without a name is `TYPE#2`, so that its keys are not those of the first.
    """
    taken = [key_id[1] for key_id, _ in found if key_id[0] == role]
    unused, number = name, 1
    while unused in taken:
        number += 1
        unused = f"{name[: NAME_CHARS_MAX - 2]}#{number}"
    return role, unused, key


def declared_costs(flow: FlowSpec, count: int) -> tuple[int, ...]:
    """Return the cost for each of a task's `count` keys, or nothing if all are UNIT_COST."""
    costs = [flow.rate_cost_permille, *[rate.cost_permille for rate in flow.more_rates]]
    if not flow.rate_count or costs.count(UNIT_COST) == len(costs):
        return ()
    before = len(flow.concurrency_limits)
    return (*[UNIT_COST] * before, *costs, *[UNIT_COST] * (count - before - len(costs)))


def effective_size(key: Key, overrides: Mapping[OverrideId, Size]) -> Size:
    """Return a key's limits, taking each from the narrowest override that sets it, or else as declared.

    The override of a task type also applies to the type's own limit, if that has no key.
    """
    role, name, text = key.id
    declared = key.declared
    if key.is_cap or role == FAIRNESS:
        size = overrides.get((QUEUE, name, text) if text else (role, name), UNLIMITED)
        lacks_burst = size.rate_count and not size.rate_burst
        return size._replace(rate_burst=declared.rate_burst or 1) if lacks_burst else size
    targets = ((LIMIT, name, text), (LIMIT, name)) if text else ((LIMIT, name), (TYPE, name))
    found = [overrides[target] for target in targets if target in overrides]
    if not found or role == BREAKER or declared.is_ordered:
        return declared
    if role == CONCURRENCY:
        return next((Size(each.concurrency) for each in found if each.concurrency), declared)
    rate = next((each for each in found if each.rate_count), declared)
    burst = next(filter(None, (each.overridden_burst for each in found)), declared.rate_burst)
    return Size(0, rate.rate_count, rate.rate_period_ms, burst)
