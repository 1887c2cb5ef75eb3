"""Node selection and retry decisions. No I/O or clock; randomness is injected."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from tq import messages
from tq.errors import BadRequest, BrokerUnavailable, NotLeader, Outcome, OutcomeUnknown, TqError
from tq.parsing import Address as Address
from tq.parsing import parse_address as parse_address
from tq.parsing import parse_addresses as parse_addresses
from tq.protocol.operations import OPERATIONS, Idempotency

BACK_OFF_FIRST_S = 0.05
"""Initial backoff."""
BACK_OFF_CAP_S = 3.0
"""Bounds the extra delay after an outage ends."""
ELECTION_DOUBLINGS = 2
"""Backoff doublings on NotLeader. An election takes about a second, and further doubling could add another.
"""
ELECTION_TRIES = 20
"""After this many NotLeader errors (about three seconds), the backoff grows again."""
RETRY_AFTER_SPREAD = 0.1
"""Jitter added to a broker's retry-after, as a fraction."""


class Rng(Protocol):
    """The part of random.Random that is needed here."""

    def random(self) -> float:
        """A number from 0 up to but not including 1."""
        ...


# ---------------------------------------------------------------- node selection


class NodeSelector:
    """Selects nodes round-robin or by leader hint. Backoff starts after every node has failed once."""

    def __init__(self, addresses: Sequence[Address]) -> None:
        """addresses: at least one; the first is tried first."""
        self._nodes = tuple(addresses)
        self._at = 0
        self._hint: Address | None = None
        self._unreachable_hint: Address | None = None
        self._failures = 0

    @property
    def current(self) -> Address:
        """The node to connect to now."""
        return self._hint or self._nodes[self._at]

    def connected(self) -> None:
        """Reset the backoff."""
        self._failures = 0

    def failed(self, address: Address, rng: Rng) -> float:
        """Record a failed connection attempt and return the backoff in seconds."""
        if address == self._hint:
            self._unreachable_hint = address
        self.leave(address)
        self._failures += 1
        rounds, more = divmod(self._failures, len(self._nodes))
        return 0.0 if more else back_off_s(rounds - 1, rng)

    def leave(self, address: Address) -> None:
        """Move to the next node, unless another caller already has."""
        if address != self.current:
            return
        if self._hint is None:
            self._at = (self._at + 1) % len(self._nodes)
        self._hint = None

    def redirect(self, address: Address, leader: str) -> None:
        """Follow a leader hint from `address`, or move to the next node if it is empty.

        An unlisted leader is used until it fails. If it was unreachable, the next hint to it is skipped,
        because a listed address may reach the same node.
        """
        try:
            target = parse_address(leader)
        except BadRequest:
            target = address
        if target in (address, self._unreachable_hint):
            self._unreachable_hint = None
            self.leave(address)
        elif target in self._nodes:
            self._at, self._hint = self._nodes.index(target), None
        else:
            self._hint = target


def back_off_s(attempt: int, rng: Rng) -> float:
    """Return a capped exponential backoff, jittered over its upper half. `attempt` starts at 0."""
    full = min(BACK_OFF_CAP_S, BACK_OFF_FIRST_S * (1 << min(attempt, 16)))
    return full * (1.0 + rng.random()) / 2.0


# ---------------------------------------------------------------- retries


class RetryState:
    """Tracks the failures of one call and decides whether to retry."""

    def __init__(self, kind: type[messages.Request]) -> None:
        self._idempotency = OPERATIONS[kind].idempotency
        self._request_name = kind.__name__
        self._failures = 0
        self._unknown: TqError | None = None
        self._last: TqError | None = None

    def pause_s(self, error: TqError, rng: Rng) -> float:
        """Return the backoff in seconds, or raise if the call must not be retried."""
        if error.outcome is Outcome.REJECTED:
            raise self.rejection_error(error)
        if error.outcome is Outcome.UNKNOWN:
            if self._idempotency is Idempotency.UNSAFE_WRITE:
                raise error
            if self._idempotency is not Idempotency.READ:
                self._unknown = error
        self._last = error
        self._failures += 1
        if error.retry_after_ms:
            return error.retry_after_ms / 1000 * (1.0 + RETRY_AFTER_SPREAD * rng.random())
        doublings = self._failures - 1
        if isinstance(error, NotLeader):
            if error.leader and self._failures == 1:
                return 0.0  # Follow only the first hint immediately: two nodes may be pointing at each other.
            doublings = min(doublings, max(ELECTION_DOUBLINGS, self._failures - ELECTION_TRIES))
        return back_off_s(doublings, rng)

    def timeout_error(self, late: TqError | None = None) -> TqError:
        """Return the error for a call that hit its deadline. `late` is the last connection error, if any."""
        if self._unknown is not None:
            return OutcomeUnknown(
                f"{self._request_name}: {self._unknown.text}; no later try was answered in time"
            )
        last = late or self._last or BrokerUnavailable()
        if last.outcome is Outcome.UNKNOWN:
            return BrokerUnavailable(f"{self._request_name}: {last.text}")  # a read has no effect
        return last

    def rejection_error(self, error: TqError) -> TqError:
        """Return the error for a rejected try.

        If an earlier write had an unknown outcome, it stays unknown: the rejection may be caused by its
        success, or by a client closed or key revoked since.
        """
        if self._unknown is None:
            return error
        return OutcomeUnknown(
            f"{self._request_name}: {self._unknown.text}; "
            f"a later try was refused: {error.text} ({error.code})"
        )


def unreachable(error: TqError) -> BrokerUnavailable:
    """Wrap the last connection error, keeping its class if it is a BrokerUnavailable."""
    kind = type(error) if isinstance(error, BrokerUnavailable) else BrokerUnavailable
    return kind(f"no broker could be reached in time: {error.text}")
