"""Where a request goes and whether it goes again: addresses, next node, leader hints, back-off, retries.

Pure: no sockets, no clock; randomness is passed in. The shells around it connect, wait and send.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from tq import messages
from tq.errors import BadRequest, BrokerUnavailable, NotLeader, Outcome, OutcomeUnknown, TqError
from tq.protocol.operations import OPERATIONS, Idempotency

DEFAULT_PORT = 6379
ADDRESSES_MAX = 64
"""More than any cluster has nodes; a longer list is a mistake in separators."""
SCHEME = "tq://"

BACK_OFF_FIRST_S = 0.05
"""An election or a restart takes longer than this, a lost packet does not."""
BACK_OFF_CAP_S = 3.0
"""How long a client may sleep through the end of an outage."""
ELECTION_DOUBLINGS = 2
"""Of the first back-off while nodes say that they do not lead: an election takes about a second, and a pause that goes
on doubling sleeps as long again behind its end."""
ELECTION_TRIES = 20
"""So many, three seconds of them: a cluster that has no leader for longer is asked less and less."""
RETRY_AFTER_SPREAD = 0.1
"""Clients told the same retry-after come back spread over so much more of it."""


class Rng(Protocol):
    """The one thing wanted of a random.Random."""

    def random(self) -> float:
        """A number from 0 up to but not including 1."""
        ...


# ---------------------------------------------------------------- addresses


class Address(NamedTuple):
    """One broker. host: without brackets."""

    host: str
    port: int = DEFAULT_PORT

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def parse_addresses(addresses: str | Sequence[str]) -> tuple[Address, ...]:
    """`a:6379,b` or `tq://a,[::1]:6380` or a list of such: each address once, in the order given.

    A port left out is DEFAULT_PORT. Raises BadRequest naming the part that is wrong.
    """
    texts = [addresses] if isinstance(addresses, str) else list(addresses)
    parts = [part.strip() for text in texts for part in text.split(",")]
    if not any(parts):
        raise BadRequest("no broker address given; write host:port, several separated by commas")
    if len(parts) > ADDRESSES_MAX:
        raise BadRequest(f"{len(parts)} broker addresses given, at most {ADDRESSES_MAX} are allowed")
    return tuple(dict.fromkeys(parse_address(part) for part in parts))


def parse_address(part: str) -> Address:
    """One `host`, `host:port`, `[ipv6]` or `[ipv6]:port`, with or without `tq://` before it."""
    text = part.removeprefix(SCHEME)
    if not text:
        raise BadRequest("a broker address is empty; is there a comma too many?")
    if "/" in text or "@" in text or any(letter.isspace() for letter in text):
        raise BadRequest(f"broker address {part!r} is not host:port; only {SCHEME} may stand before it")
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise BadRequest(f"broker address {part!r}: an IPv6 address is written [address]:port")
        port = rest[1:] if rest else str(DEFAULT_PORT)
    elif text.count(":") > 1:
        raise BadRequest(f"broker address {part!r}: an IPv6 address needs brackets, [{text}]")
    else:
        host, colon, port = text.partition(":")
        port = port if colon else str(DEFAULT_PORT)
    if not host:
        raise BadRequest(f"broker address {part!r} names no host")
    return Address(host, _port(port, part))


def _port(text: str, part: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 1 <= int(text) <= 65535):
        raise BadRequest(f"broker address {part!r}: port {text!r} is not a number from 1 to 65535")
    return int(text)


# ---------------------------------------------------------------- which node


class NodeSelector:
    """Which node to talk to: the list in turn, or where a leader hint points.

    Every node is tried once without a pause; after a whole round has failed the pauses grow.
    """

    def __init__(self, addresses: Sequence[Address]) -> None:
        """addresses: at least one; the first is tried first."""
        self._nodes = tuple(addresses)
        self._at = 0
        self._hint: Address | None = None
        self._out_of_reach: Address | None = None
        self._failures = 0

    @property
    def current(self) -> Address:
        """The node to connect to now."""
        return self._hint or self._nodes[self._at]

    def connected(self) -> None:
        """A connection was made: the next failure begins a fresh round."""
        self._failures = 0

    def failed(self, address: Address, rng: Rng) -> float:
        """A connection to this node could not be made. Returns seconds to wait before the next try."""
        if address == self._hint:
            self._out_of_reach = address
        self.leave(address)
        self._failures += 1
        rounds, more = divmod(self._failures, len(self._nodes))
        return 0.0 if more else back_off_s(rounds - 1, rng)

    def leave(self, address: Address) -> None:
        """Look elsewhere; nothing happens when another caller has moved on from this node already."""
        if address != self.current:
            return
        if self._hint is None:
            self._at = (self._at + 1) % len(self._nodes)
        self._hint = None

    def redirect(self, address: Address, leader: str) -> None:
        """This node named the leader, or an empty text when it knows none: go there, else to the next one.

        A leader outside the list is used until it fails: clusters advertise addresses that clients did not list. When
        it could not be reached, whoever names it again is passed over once: another node may be the same leader, under
        an address that leads there from here.
        """
        try:
            target = parse_address(leader)
        except BadRequest:
            target = address
        if target in (address, self._out_of_reach):
            self._out_of_reach = None
            self.leave(address)
        elif target in self._nodes:
            self._at, self._hint = self._nodes.index(target), None
        else:
            self._hint = target


def back_off_s(attempt: int, rng: Rng) -> float:
    """Seconds before try attempt+2 (0 = after the first failure): doubling, capped, the upper half random."""
    full = min(BACK_OFF_CAP_S, BACK_OFF_FIRST_S * (1 << min(attempt, 16)))
    return full * (1.0 + rng.random()) / 2.0


# ---------------------------------------------------------------- may it go again


class RetryState:
    """The failed tries of one call: says how long to wait before the next, or which error ends it."""

    def __init__(self, kind: type[messages.Request]) -> None:
        self._idempotency = OPERATIONS[kind].idempotency
        self._verb = kind.__name__
        self._failures = 0
        self._unknown: TqError | None = None
        self._last: TqError | None = None

    def pause_s(self, error: TqError, rng: Rng) -> float:
        """Seconds to wait before trying again. Raises the error that ends the call when it may not be."""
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
                return 0.0  # a fresh hint is worth following at once, a second may be two nodes pointing at each other
            doublings = min(doublings, max(ELECTION_DOUBLINGS, self._failures - ELECTION_TRIES))
        return back_off_s(doublings, rng)

    def timeout_error(self, late: TqError | None = None) -> TqError:
        """The error for a call whose time is up. late: why no node could be reached at last, if that is so."""
        if self._unknown is not None:
            return OutcomeUnknown(f"{self._verb}: {self._unknown.text}; no later try was answered in time")
        last = late or self._last or BrokerUnavailable()
        if last.outcome is Outcome.UNKNOWN:
            return BrokerUnavailable(f"{self._verb}: {last.text}")  # it only reads: nothing can have happened
        return last

    def rejection_error(self, error: TqError) -> TqError:
        """The error for a call of which a try was rejected.

        That says nothing of an earlier try of a change which was not answered: the rejection may be the echo of its
        success, or come from a client closed or a key taken back since.
        """
        if self._unknown is None:
            return error
        return OutcomeUnknown(
            f"{self._verb}: {self._unknown.text}; a later try was refused: {error.text} ({error.code})"
        )


def unreachable(error: TqError) -> BrokerUnavailable:
    """What is raised when no broker could be reached in time: what the last one said, in its own class."""
    kind = type(error) if isinstance(error, BrokerUnavailable) else BrokerUnavailable
    return kind(f"no broker could be reached in time: {error.text}")
