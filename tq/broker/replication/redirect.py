"""What those are told who wait for the log. Clients know nothing of node ids: whoever has to go elsewhere gets an address."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable

from tq.errors import NotLeader, TqError


class LeaderRedirect:
    def __init__(self, address_of: Callable[[str], str]) -> None:
        """address_of: node id -> where its clients go, empty = not known."""
        self._address_of = address_of

    def not_leader(self, leader: str) -> NotLeader:
        """For those who wanted the leader. leader: its node id, empty = none is known."""
        if not leader:
            return NotLeader("no leader is elected at the moment", retry_after_ms=200)
        return NotLeader(f"{leader} leads", leader=self._address_of(leader))

    def settle(self, future: Future[int], outcome: int | TqError) -> None:
        """Unless it has ended."""
        if future.done():
            return
        if isinstance(outcome, NotLeader) and outcome.leader:
            address = self._address_of(outcome.leader)
            outcome = NotLeader(outcome.text, retry_after_ms=outcome.retry_after_ms, leader=address)
        if isinstance(outcome, TqError):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)
