"""One account for the output that is buffered for clients, over all connections and APIs.

- Servers report their buffers and `charge` what they write. Written bytes are not subtracted as clients read
  them: the buffers are counted again when the estimate reaches a limit.
- Producers ask before they encode: `take` answers at once, and `wait` queues them.
- Large messages may fill 3/4 of the account, or 7/8 for a peer that has read everything so far. Clients that
  do not read therefore hold up neither those that do, nor smaller messages and task deliveries.
- One loop iteration produces about SLICE_BYTES, so that a fan-out cannot delay heartbeats.
- While the account is congested, the servers stop reading from clients that have unread output, and soon
  disconnect those that read none of it.
- A namespace that has less than its share of the unread output does not wait for the others; see `Shares`.
"""

from asyncio import Handle, get_running_loop
from collections import Counter, deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import NamedTuple, TypeAlias

from tq.broker.backend import Peer, holds_up_reads, namespace_of, read_progress
from tq.broker.shares import Shares
from tq.errors import BrokerUnavailable, TqError
from tq.model.namespaces import DEFAULT_NAMESPACE

SMALL_BYTES = 4 * 1024
"""The largest message that is sent whatever the output budget says. Each connection may buffer this much."""
LARGE_BYTES = 256 * 1024
SLICE_BYTES = 4 * 1024 * 1024
"""The bytes that are sent in one turn, which is about 10 ms of encoding and writing."""
SLICE_NS = 10_000_000
SLICE_STARTS = 200
"""Waiting producers that are started per loop iteration."""
POLL_S = 0.01
RECOUNT_S = 0.005
"""How long a count of buffered output is reused, unless much was added. Counting visits every connection."""
CONGESTION_S = 1.0
"""How long the output budget counts as congested after a message did not fit."""
CONGESTED_UNREAD_MS = 5_000
"""How long a client may leave its output unread while the budget is congested, instead of
`Limits.unread_ms`.
"""
WAIT_S_MAX = 20.0
"""The longest wait for room, which is below the clients' and the REST server's 30 s timeout."""
WAITING_MAX = 50_000
"""The most producers that wait for room, per namespace."""
RETRY_MS = 1_000

Release: TypeAlias = Callable[[], None]
Gauge: TypeAlias = Callable[[], Iterable[tuple[str, int]]]
_Key: TypeAlias = tuple[Peer, bool, str]
"""(peer, whether the messages are large, namespace)"""


class _Waiter(NamedTuple):
    size: int
    deadline: float
    start: Callable[[Release], None]
    fail: Callable[[TqError], None]


class OutputBudget:
    """Limits the output that is buffered for all clients together. Use it only from the event loop."""

    def __init__(self, bytes_max: int, *, wait_s_max: float = WAIT_S_MAX) -> None:
        self.bytes_max = bytes_max
        self.wait_s_max = wait_s_max
        self._gauges: list[Gauge] = []
        self._counted = Shares(bytes_max)
        self._reserved_by: Counter[str] = Counter()
        self._charged_bytes = self._reserved_bytes = self._slice_bytes = 0
        self._counted_s = self._refused_s = -inf
        # In round-robin order. A peer's large messages have their own queue, so that the others can pass.
        self._waiting: dict[_Key, deque[_Waiter]] = {}
        self._waiting_counts: Counter[str] = Counter()
        self._is_large_blocked = False
        self._resumption: Handle | None = None

    def add_gauge(self, unread_bytes: Gauge) -> None:
        """Add a function that returns the namespace and the size of each of a server's buffers."""
        self._gauges.append(unread_bytes)

    def charge(self, size: int) -> None:
        """Count bytes that were added to a connection's buffer against the budget."""
        self._charged_bytes += size

    def spend(self, size: int) -> None:
        """Count bytes of output that were built, towards the limit for this event loop iteration."""
        if size and not self._slice_bytes:
            get_running_loop().call_soon(self._end_slice)
        self._slice_bytes += size

    def spend_time(self, elapsed_ns: int) -> None:
        self.spend(elapsed_ns * SLICE_BYTES // SLICE_NS)

    @property
    def is_slice_spent(self) -> bool:
        return self._slice_bytes >= SLICE_BYTES

    @property
    def is_full(self) -> bool:
        return not self._fits(0, self.bytes_max)

    def is_full_for(self, namespace: str) -> bool:
        return self.is_full and not self._is_within_share(namespace)

    @property
    def is_congested(self) -> bool:
        return self.is_full or get_running_loop().time() < self._refused_s + CONGESTION_S

    def unread_ms(self, usual_ms: int) -> int:
        """How long a client may leave its output unread."""
        return min(usual_ms, CONGESTED_UNREAD_MS) if self.is_congested else usual_ms

    def take(self, size: int, peer: Peer | None = None, namespace: str = DEFAULT_NAMESPACE) -> bool:
        """Count a message that is about to be sent, or return False if it must wait."""
        if size > SMALL_BYTES and (self.is_slice_spent or not self._may_send(size, peer, namespace)):
            return False
        self._charged_bytes += size
        self.spend(size)
        return True

    def wait(
        self,
        peer: Peer,
        size: int,
        start: Callable[[Release], None],
        fail: Callable[[TqError], None],
        namespace: str = DEFAULT_NAMESPACE,
    ) -> None:
        """Later call `start`, once `size` bytes fit and the peer is reading, or else `fail`.

        The bytes stay reserved until `start` calls its argument.
        """
        if self._waiting_counts[namespace] >= WAITING_MAX:
            fail(exhausted_error())
            return
        loop = get_running_loop()
        waiter = _Waiter(size, loop.time() + self.wait_s_max, start, fail)
        self._waiting.setdefault((peer, size > LARGE_BYTES, namespace), deque()).append(waiter)
        self._waiting_counts[namespace] += 1
        if self._resumption is None:
            self._resumption = loop.call_soon(self._resume)

    def drop(self, peer: Peer, namespace: str = DEFAULT_NAMESPACE) -> None:
        """Fail the waiters of a peer that has disconnected."""
        for is_large in (False, True):
            for waiter in self._waiting.pop((peer, is_large, namespace), ()):
                self._waiting_counts[namespace] -= 1
                waiter.fail(BrokerUnavailable("the client disconnected"))

    def _may_send(self, size: int, peer: Peer | None, namespace: str) -> bool:
        return self._has_room(size, peer) or self._is_within_share(namespace)

    def _is_within_share(self, namespace: str) -> bool:
        """Whether a namespace is within its share of the output budget.

        Goes by the last count, which is recent whenever something has not fitted.
        """
        return self._counted.is_within_share(namespace, -self._reserved_by[namespace])

    def _has_room(self, size: int, peer: Peer | None) -> bool:
        if size <= LARGE_BYTES:
            return self._fits(size, self.bytes_max)
        # Large messages keep their order, or a stream of shorter ones could starve the longest.
        if not self._is_large_blocked and self._fits(size, self.bytes_max * 3 // 4):
            return True
        progress = read_progress(peer) if peer and self._fits(size, self.bytes_max * 7 // 8) else None
        return progress is not None and progress.waiting <= SMALL_BYTES

    def _fits(self, size: int, limit: int) -> bool:
        # However large a message is, it fits once the account is half empty.
        room = limit - min(size, limit // 2) - self._reserved_bytes
        if self._counted.total + self._charged_bytes <= room:
            return True
        now_s = get_running_loop().time()
        if self._charged_bytes > self.bytes_max // 8 or now_s >= self._counted_s + RECOUNT_S:
            self._counted = Shares(self.bytes_max)
            for gauge in self._gauges:
                for namespace, unread_bytes in gauge():
                    if unread_bytes:
                        self._counted.add(namespace, unread_bytes)
            self._charged_bytes, self._counted_s = 0, now_s
            if self._counted.total <= room:
                return True
        self._refused_s = now_s
        return False

    def _end_slice(self) -> None:
        self._slice_bytes = 0

    def _release(self, size: int, namespace: str) -> None:
        self._reserved_by[namespace] -= size
        self._reserved_bytes -= size
        self._charged_bytes += size

    def _resume(self) -> None:
        """Start one slice of waiters. New requests get a slice of their own, so neither starves the other."""
        self._is_large_blocked, self._slice_bytes = False, 0
        turns, starts = deque(self._waiting), 0
        while turns and starts < SLICE_STARTS and not self.is_slice_spent:
            key = turns.popleft()
            if self._start_first(key):
                starts += 1
                turns.append(key)
        self._slice_bytes = 0
        loop = get_running_loop()
        if not self._waiting:
            self._resumption, self._is_large_blocked = None, False
        elif turns:
            self._resumption = loop.call_soon(self._resume)
        else:
            self._resumption = loop.call_later(POLL_S, self._resume)

    def _start_first(self, key: _Key) -> bool:
        """Start or fail the first waiter of a queue. Return False if it must go on waiting."""
        queue = self._waiting.get(key)
        if queue is None:
            return False
        (peer, is_large, namespace), waiter = key, queue[0]
        is_overdue = get_running_loop().time() >= waiter.deadline
        if not is_overdue and holds_up_reads(peer):
            return False
        if not is_overdue and waiter.size > SMALL_BYTES and not self._may_send(waiter.size, peer, namespace):
            self._is_large_blocked |= is_large
            return False
        self._waiting.pop(key).popleft()
        self._waiting_counts[namespace] -= 1
        if queue:
            self._waiting[key] = queue
        if is_overdue:
            waiter.fail(exhausted_error())
        else:
            self._reserved_bytes += waiter.size
            self._reserved_by[namespace] += waiter.size
            self.spend(waiter.size)
            waiter.start(partial(self._release, waiter.size, namespace))
        return True


def output_of(peer: Peer) -> OutputBudget | None:
    """Return the output budget that a peer's pushes count against, or None if it buffers none."""
    return getattr(peer, "output", None)


def take_room(peer: Peer, size: int) -> bool:
    """Count a push that is about to be sent, or return False if it must wait for the output budget."""
    output = output_of(peer)
    return output is None or output.take(size, peer, namespace_of(peer))


def exhausted_error() -> BrokerUnavailable:
    return BrokerUnavailable(
        "too much output is waiting to be read by clients; try again or raise broker.memory_budget_bytes",
        retry_after_ms=RETRY_MS,
    )
