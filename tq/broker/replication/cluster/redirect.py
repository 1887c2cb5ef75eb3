"""Tells a client where the leader is, or when to ask again."""

from asyncio import Future
from collections.abc import Callable
from math import inf

from tq.broker.replication.raft.interfaces import Monotonic
from tq.broker.replication.raft.leader import NEW_LEADER_RETRY_MS
from tq.errors import NotLeader, TqError

SUCCESSION_S = 0.3
"""A leader that has handed over or died usually has a successor within this time."""
NO_LEADER_RETRY_MS = 200
"""The retry delay suggested to clients once there has been no leader for SUCCESSION_S."""


class LeaderRedirect:
    """Builds a node's NotLeader errors."""

    def __init__(self, address_of: Callable[[str], str], clock: Monotonic) -> None:
        """Start without a known leader. `address_of` returns a node's client address, or "" if unknown."""
        self._address_of = address_of
        self._clock = clock
        self._led_until_s = -inf

    def note_leader(self, leader: str) -> None:
        """Record the known leader. leader: a node id, which may be this node's, or empty."""
        self._led_until_s = inf if leader else min(self._led_until_s, self._clock())

    def not_leader(self, leader: str) -> NotLeader:
        """Return the error for a request that needs the leader. leader: a node id, or empty if unknown."""
        if leader:
            return NotLeader(f"the leader is {leader}", leader=self._address_of(leader))
        is_recent = self._clock() - self._led_until_s < SUCCESSION_S
        retry_ms = NEW_LEADER_RETRY_MS if is_recent else NO_LEADER_RETRY_MS
        return NotLeader("no leader is elected at the moment", retry_after_ms=retry_ms)

    def settle(self, future: Future[int], outcome: int | TqError) -> None:
        """Complete the future if it is pending, and turn the core's NotLeader into one for clients."""
        if future.done():
            return
        if isinstance(outcome, NotLeader):
            outcome = self.not_leader(outcome.leader)
        if isinstance(outcome, TqError):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)
