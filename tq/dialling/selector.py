"""Node selection and retry decisions. No I/O; the clock and randomness are injected.

`tq/dialling/DESIGN.md` states the rules, which the TypeScript SDK follows too.
"""

from collections.abc import Callable, Sequence
from math import inf
from typing import Protocol

from tq import messages
from tq.dialling.history import DialHistory
from tq.dialling.routes import Dial, Route
from tq.errors import (
    BadRequest,
    BrokerUnavailable,
    NotLeader,
    Outcome,
    OutcomeUnknown,
    TooManyConnections,
    TqError,
)
from tq.model.parsing import Address as Address
from tq.model.parsing import parse_address
from tq.model.parsing import parse_addresses as parse_addresses
from tq.protocol.operations import OPERATIONS, Idempotency

BACK_OFF_FIRST_S = 0.05
"""The first backoff after a failed attempt to connect."""
BACK_OFF_CAP_S = 3.0
"""The longest backoff, which bounds the extra delay after an outage ends."""
BALANCED_TRIES = 4
"""How many times in a row a cluster's only configured address is tried without a backoff.

It is probably a load balancer, which picks a node anew each time.
"""
ELECTION_DOUBLINGS = 2
"""How often the backoff doubles after NotLeader errors.

An election takes about a second, and further doubling could add another.
"""
ELECTION_TRIES = 20
"""The number of NotLeader errors (about three seconds) after which the backoff grows again."""
RETRY_AFTER_SPREAD = 0.1
"""Jitter added to a broker's retry-after, as a fraction."""
HINT_REACH_S = 0.4
"""Time to reach a leader that is not among the configured addresses. Doubles with each round of a search."""
ROUND_SKIPS_MAX, ROUND_S = 12, 1.0
"""How many redirects, and how long, before a leader's unreachable address is tried again.

Twelve random picks of three nodes miss the leader less than once in a hundred times.
"""
SKIP_PAUSE_S = 0.02
"""The backoff after ignoring a redirect to an unreachable leader. It doubles with each round."""
ROUND_DOUBLINGS_MAX = 4
FULL_SECONDS = 10.0
"""How long a refusal at the connection limit explains later failures, such as redirects to that node."""
SEARCH_IDLE_S = 10.0
"""How long without a redirect or failure ends a search for the leader. Longer than any backoff."""
UNREACHABLE_HINTS_MAX = 16


class Rng(Protocol):
    """The part of random.Random that is needed here."""

    def random(self) -> float:
        """A number from 0 up to but not including 1."""
        ...


# ---------------------------------------------------------------- node selection


class NodeSelector:
    """Selects nodes round-robin or by leader hint. Backoff starts after every node has failed once.

    Behind a proxy or NAT, hints name addresses that cannot be reached, often without any reply. A hint that
    is not a configured address therefore gets a short timeout, and is remembered if it fails. The selector
    then *searches*: it skips that hint and redials the configured addresses, one of which may lead to the
    same node. Each round of the search ends with another, more patient try of the hint.
    """

    def __init__(self, addresses: Sequence[Address], now_s: Callable[[], float]) -> None:
        """Start with the first of the addresses, of which there is at least one. now_s: a monotonic clock."""
        self._nodes = tuple(addresses)
        self._now_s = now_s
        self._at = 0
        self._hint: Address | None = None
        self._unreachable_hints: list[Address] = []
        self._search: _Search | None = None
        self._failures = 0
        self._tries_per_round = len(self._nodes)
        self._history = DialHistory(now_s)
        self._leader: Address | None = None
        """The node that a redirect has just named."""
        self._full: tuple[Address, TooManyConnections, float] | None = None
        """The node that last refused a connection for its limit, its error and the time."""

    @property
    def current(self) -> Address:
        """The node to connect to now."""
        return self._hint or self._nodes[self._at]

    @property
    def reach_s(self) -> float:
        """The time allowed for reaching `current`, if less than the usual timeout applies."""
        if self._hint is None:
            return self._history.reach_s(self.current) if len(self._nodes) > 1 else inf
        search = self._active_search()
        return HINT_REACH_S * (search.scale if search and self._hint in self._unreachable_hints else 1)

    def routes(self) -> list[Route]:
        """Return the routes of the configured addresses, beginning with the one whose turn it is."""
        return [self._history.route(each) for each in self._nodes[self._at :] + self._nodes[: self._at]]

    def next_dial(self) -> Dial:
        """Plan an attempt on `current`."""
        address = self.current
        # No other node can stand in for the leader.
        distrusted = None if address == self._leader else self._history.distrusted
        return Dial(
            self._history.route(address),
            self.reach_s,
            distrusted,
            is_listed=self._hint is None,
            is_repeated=self._hint is None and len(self._nodes) == 1,
            listed=self.routes(),
        )

    def review(self, dial: Dial, error: TqError, *, is_cut_short: bool = False) -> TqError:
        """Remember why an attempt failed or its connection was left, and return the error to act on.

        An untrusted certificate becomes BrokerUnavailable while another node may still serve the call.
        is_cut_short: the caller's deadline ended the attempt, so an earlier error there says more.
        """
        self.follow_successor(dial)
        has_alternative = len(self._nodes) > 1 or len(dial.endpoints) > 1
        return self._history.failed(dial, error, has_alternative=has_alternative, is_cut_short=is_cut_short)

    def follow_successor(self, dial: Dial) -> None:
        """Select the new leader if `dial`'s connection was closed because of one.

        Only the first call acts.
        """
        if successor := dial.successor:
            dial.successor = ""
            self.leave(dial.address)
            self.redirect(dial.address, successor)

    def connected(self, *, is_cluster: bool = False) -> None:
        """Reset the backoff after connecting to `current`. is_cluster: as its WELCOME has said."""
        if len(self._nodes) == 1:
            self._tries_per_round = BALANCED_TRIES if is_cluster else 1
        self._history.answered(self.current)
        self._leader = None
        self._failures = 0
        if self._full is not None and self._full[0] == self.current:
            self._full = None
        if self._hint in self._unreachable_hints:
            self._unreachable_hints.remove(self._hint)
            self._search = None

    def failed(self, address: Address, rng: Rng, error: TqError | None = None) -> float:
        """Record a failed connection attempt and return the backoff in seconds."""
        if isinstance(error, TooManyConnections):
            self._full = address, error, self._now_s()
        if address == self._hint:
            self._hint_failed(address)
        self.leave(address)
        self._failures += 1
        rounds, more = divmod(self._failures, self._tries_per_round)
        return 0.0 if more else back_off_s(rounds - 1, rng)

    def leave(self, address: Address) -> None:
        """Move to the next node, unless another caller already has."""
        if address != self.current:
            return
        if self._hint is None:
            self._at = (self._at + 1) % len(self._nodes)
        self._hint = None
        self._leader = None

    def redirect(self, address: Address, leader: str) -> None:
        """Follow a leader hint from `address`, or move to the next node if it is empty or unreachable."""
        try:
            target = parse_address(leader)
        except BadRequest:
            target = address
        if target not in self._unreachable_hints and self._search is not None:
            self._search.leader = None
        if target == address or (target in self._unreachable_hints and self._skips(target)):
            self.leave(address)
            return
        self._leader = target
        if target in self._nodes:
            self._at = self._nodes.index(target)
            self._hint = None
        else:
            self._hint = target

    def search_pause_s(self, rng: Rng) -> float | None:
        """Return the backoff after a redirect to an unreachable leader, or None after any other."""
        search = self._active_search()
        if search is None or search.leader is None:
            return None
        return SKIP_PAUSE_S * search.scale * (1.0 + rng.random()) / 2.0

    def explained(self, error: TqError) -> TqError:
        """Add to an unavailability error its cause, and what went wrong at each other address."""
        if not isinstance(error, BrokerUnavailable):
            return error
        error = self._with_cause(error)
        problems = self._history.problems()
        if not problems or (len(problems) == 1 and len(self._nodes) == 1):
            return error
        text = "; ".join([error.text, *(each for each in problems if each not in error.text)])
        return type(error)(text, retry_after_ms=error.retry_after_ms, leader=error.leader)

    def _with_cause(self, error: BrokerUnavailable) -> TqError:
        """Add the likely cause to an error: a node at its connection limit, or an unreachable leader."""
        if self._full is not None:
            address, refusal, at_s = self._full
            if self._now_s() - at_s < FULL_SECONDS and refusal.text not in error.text:
                return TooManyConnections(
                    f"{error.text}; {address}: {refusal.text}", retry_after_ms=refusal.retry_after_ms
                )
        search = self._active_search()
        if search is None or search.leader is None:
            return error
        text = (
            f"{error.text}; the leader's address {search.leader} cannot be reached from here, and "
            f"{', '.join(map(str, self._nodes))} led only to followers. List every node, or use a proxy "
            "that selects the leader (docs/operations/proxies.md)"
        )
        return type(error)(text, retry_after_ms=error.retry_after_ms, leader=error.leader)

    def _active_search(self) -> _Search | None:
        search = self._search
        return search if search and self._now_s() - search.active_at < SEARCH_IDLE_S else None

    def _hint_failed(self, hint: Address) -> None:
        search, rounds = self._active_search(), 0
        if hint not in self._unreachable_hints:
            self._unreachable_hints = [*self._unreachable_hints, hint][-UNREACHABLE_HINTS_MAX:]
        elif search is not None:
            rounds = search.rounds
        self._search = _Search(hint, self._now_s(), rounds)

    def _skips(self, hint: Address) -> bool:
        """Count a redirect to an unreachable leader, and return whether to ignore it.

        Returns False when it is time to try that address again.
        """
        now_s = self._now_s()
        search = self._search = self._active_search() or _Search(hint, now_s, 0)
        search.leader, search.active_at = hint, now_s
        search.skips += 1
        if search.skips <= ROUND_SKIPS_MAX and now_s - search.began_at < ROUND_S:
            return True
        self._search = _Search(hint, now_s, search.rounds + 1)
        return False


class _Search:
    """One round of looking for the leader through the configured addresses.

    `leader` is the unreachable address that the latest redirect named, if any.
    """

    def __init__(self, leader: Address, now_s: float, rounds: int) -> None:
        self.leader: Address | None = leader
        self.began_at = self.active_at = now_s
        self.rounds = rounds
        self.scale = 1 << min(rounds, ROUND_DOUBLINGS_MAX)
        self.skips = 0


def back_off_s(attempt: int, rng: Rng) -> float:
    """Return a capped exponential backoff, jittered over its upper half. `attempt` starts at 0."""
    full = min(BACK_OFF_CAP_S, BACK_OFF_FIRST_S * (1 << min(attempt, 16)))
    return full * (1.0 + rng.random()) / 2.0


# ---------------------------------------------------------------- retries


class RetryState:
    """Tracks the failures of one call and decides whether to retry."""

    def __init__(self, cls: type[messages.Request]) -> None:
        self._idempotency = OPERATIONS[cls].idempotency
        self._request_name = cls.__name__
        self._failures = 0
        """The number of failures for which the broker suggested no pause."""
        self._hints = 0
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
        if error.retry_after_ms:
            return error.retry_after_ms / 1000 * (1.0 + RETRY_AFTER_SPREAD * rng.random())
        doublings = self._failures
        self._failures += 1
        if isinstance(error, NotLeader):
            self._hints += bool(error.leader)
            if error.leader and self._hints == 1:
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
    cls = type(error) if isinstance(error, BrokerUnavailable) else BrokerUnavailable
    return cls(f"no broker could be reached in time: {error.text}")
