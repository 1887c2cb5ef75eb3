"""The state of one flow-control key: its size, what uses it, and when it next admits a task."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from tq.task import FlowSpec

if TYPE_CHECKING:
    from tq.broker.machine.flow.tree import Node

CONCURRENCY, RATE, FAIRNESS = "concurrency", "rate", "fairness"
"""The roles of keys that tasks declare."""
RESIZABLE_ROLES = CONCURRENCY, RATE
"""The roles of the keys that an override resizes, in sorted order."""
QUEUE, TYPE, LIMIT = "queue", "type", "limit"
"""The scopes of overrides. The first two are also the roles of caps: keys that count a whole scope."""

KeyId: TypeAlias = tuple[str, str, str]
"""(role, name, key). The name is that of the limit, or the queue for a fairness key."""

KEY_PREFIX, OVERRIDE_PREFIX, RESIZE_PREFIX = "quota/", "override/", "resize/"
"""Prefixes of META keys. They sort after the row that holds the version."""
ENDED_OWNER = b"ended:"
"""Keeps a new task with the same id from taking over the key."""
CATCH_UP_US = 10_000
"""How late a start may be without lowering a fast rate. Ticks are a few milliseconds apart."""
FAST_INTERVAL_US = 100_000
"""Rates with a shorter interval catch up."""


class Size(NamedTuple):
    """What a key allows. A concurrency or rate count of 0 means no such limit."""

    concurrency: int = 0
    rate_count: int = 0
    rate_period_ms: int = 0
    rate_burst: int = 0
    is_ordered: bool = False

    @property
    def interval_us(self) -> int:
        return self.rate_count and -(-self.rate_period_ms * 1000 // self.rate_count)


UNLIMITED = Size()
SIZES_MAX = 1_024
_shared_size = lru_cache(SIZES_MAX, typed=True)(Size)
"""Keys of one limit share their size, which saves memory and a cache miss per start."""


class Resize(NamedTuple):
    """The row of a change of overrides that has not yet reached every key of the limit `name`.

    since_ms: the time of the latest change, as of which keys are resized.
    cursor: the keys before this id have their new size.
    before: the (scope, size) of the name's overrides before the first change. It gives the size of a key
    whose row has none.
    """

    name: str
    since_ms: int
    cursor: KeyId
    before: tuple[tuple[str, Size], ...]


class Key:
    """One key of a limit, one fairness key, or one cap.

    declared, size: as last submitted, and after the overrides that have reached it.
    tasks, waiting: the live and the pending tasks that name it.
    running: its leases, including revoked ones that are not yet settled.
    owner: the id of the ordered task that keeps it between attempts, or empty. It follows ENDED_OWNER while
    that task winds down.
    arrival_us: the theoretical arrival time of GCRA, in log time.
    is_throttled: the rate admits no start. It is stored, because an entry runs a bounded number of timers.
    turn: the sequence number at which a fairness key was last served.
    nodes: its tree nodes, by parent.
    """

    __slots__ = (
        "arrival_us",
        "declared",
        "due_ms",
        "id",
        "is_open",
        "is_throttled",
        "nodes",
        "owner",
        "running",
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
        self.arrival_us = self.due_ms = self.turn = 0
        self.is_throttled = False
        self.is_open = True
        self.nodes: dict[Node, Node] = {}

    @property
    def is_cap(self) -> bool:
        return self.id[0] in (QUEUE, TYPE)

    @property
    def is_full(self) -> bool:
        return 0 < self.size.concurrency <= self.running

    @property
    def opens_us(self) -> int:
        """When the rate next admits a start."""
        return self.arrival_us - (self.size.rate_burst - 1) * self.size.interval_us

    def timer_ms(self) -> int:
        """When to reopen the key or, if it is unused, to forget it; 0 for neither."""
        if self.is_throttled:
            return -(-self.opens_us // 1000)
        return 0 if self.tasks or self.is_cap else -(-self.arrival_us // 1000)

    def count_start(self, ready_ms: int, now_ms: int) -> None:
        """Charge the rate for a task that has been pending since `ready_ms`."""
        interval_us, now_us = self.size.interval_us, now_ms * 1000
        start_us = now_us
        if self.arrival_us and interval_us < FAST_INTERVAL_US:
            start_us = max(ready_ms * 1000, now_us - CATCH_UP_US)
        self.arrival_us = max(self.arrival_us, start_us) + interval_us
        self.is_throttled = self.opens_us > now_us

    def resize(self, size: Size, since_ms: int, now_ms: int) -> None:
        """Change the size. Starts that the old rate still counted at `since_ms` are repaid at the new one."""
        old_us, since_us = self.size.interval_us, since_ms * 1000
        self.size = size
        if self.arrival_us > since_us:
            self.arrival_us = since_us + (self.arrival_us - since_us) * size.interval_us // old_us
        self.is_throttled = self.opens_us > now_ms * 1000

    def record(self) -> tuple[object, ...] | None:
        """Return its row. A fairness key has none until it is served."""
        if self.id[0] == FAIRNESS and not self.turn:
            return None
        return *self.id, self.declared, self.owner, self.arrival_us, self.is_throttled, self.turn


def key_from_record(record: Any) -> Key:
    key = Key((record[0], record[1], record[2]))
    key.declared = Size(*record[3])
    key.owner, key.arrival_us, key.is_throttled, key.turn = record[4:8]
    if len(record) > 8:
        key.size = Size(*record[8])
    return key


def row_name(key_id: KeyId) -> str:
    """Names and keys are single lines, so a newline separates them unambiguously."""
    return KEY_PREFIX + "\n".join(key_id)


def declared_keys(flow: FlowSpec, queue: str, task_type: str) -> list[tuple[KeyId, Size]]:
    """Return the keys that a task names. Concurrency is first and fairness is last."""
    found: list[tuple[KeyId, Size]] = []
    if flow.concurrency:
        size = _shared_size(flow.concurrency, 0, 0, 0, flow.is_ordered)
        found.append(((CONCURRENCY, flow.concurrency_name or task_type, flow.concurrency_key), size))
    if flow.rate_count:
        size = _shared_size(0, flow.rate_count, flow.rate_period_ms, flow.rate_burst)
        found.append(((RATE, flow.rate_name or task_type, flow.rate_key), size))
    if flow.fair_key:
        found.append(((FAIRNESS, queue, flow.fair_key), UNLIMITED))
    return found


def effective_size(key: Key, overrides: dict[tuple[str, str], Size]) -> Size:
    """Apply overrides. That of a task type also replaces the type's own limit if that has no key."""
    role, name, text = key.id
    if key.is_cap:
        return overrides[role, name]
    for scope in (LIMIT,) if text else (LIMIT, TYPE):
        override = overrides.get((scope, name), UNLIMITED)
        if role == CONCURRENCY and override.concurrency and not key.declared.is_ordered:
            return Size(override.concurrency)
        if role == RATE and override.rate_count:
            return override._replace(concurrency=0)
    return key.declared
