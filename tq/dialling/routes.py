"""What a program knows about one address, and one attempt to connect to it. No I/O; callers pass the time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from tq.model.parsing import Address, parse_address

if TYPE_CHECKING:
    from concurrent.futures import Future

STAGGER_S = 0.25
"""How long one IP address of a name is tried before the next is tried in parallel, as in RFC 8305."""
REPEAT_S = 0.5
"""How long a TCP connect to the only address goes unanswered before a second starts in parallel."""
REPEATS_MAX = 8
SLOW_LOOKUP_S = 0.25
"""How slow a lookup must be for its result to be kept, since the attempt that began it may have given up."""
KEEP_ANSWER_S = 30.0
"""How long a lookup's answer is kept, which covers one search for the leader."""
KEEP_FAILURE_S_MAX = 5.0
KEEP_REFUSALS_MAX = 5
"""How many refused connections the cached lookup of the only address survives.

Behind a load balancer, a refusal may come from just one of the nodes.
"""
LOOKUP_S_MAX = 30.0
"""The longest that one attempt waits for a lookup."""
DEMOTED_MAX = 64


class Endpoint(NamedTuple):
    """One IP address of a name, with the port, as `socket.connect` takes them."""

    family: int
    sockaddr: tuple[Any, ...]


class Route:
    """The endpoints behind one address, and the order in which to try them."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.lookup: Future[Sequence[Endpoint]] | None = None
        """The latest lookup in the background. It outlives the attempt that began it."""
        self.loop_lookup: Any = None
        """The latest lookup as an asyncio task, in a program whose threads are greenlets."""
        self._latest: Sequence[Endpoint] = ()
        self._kept: Sequence[Endpoint] | OSError = ()
        self._kept_until_s = -inf
        self._refusal_count = 0
        self._demoted: list[Endpoint] = []

    @property
    def host_count(self) -> int:
        """How many hosts the latest answer named. One host may have both an IPv4 and an IPv6 address."""
        return max(Counter(each.family for each in self._latest).values(), default=0)

    def looked_up(self, result: Sequence[Endpoint] | OSError, began_s: float, now_s: float) -> None:
        """Keep the result of a slow lookup. A quick one is repeated, so that a changed address is noticed."""
        if not isinstance(result, OSError):
            self._latest = result
        took_s = now_s - began_s
        if took_s >= SLOW_LOOKUP_S:
            keep_s = min(took_s, KEEP_FAILURE_S_MAX) if isinstance(result, OSError) else KEEP_ANSWER_S
            self._kept = result
            self._kept_until_s = now_s + keep_s
            self._refusal_count = 0

    def kept(self, now_s: float) -> Sequence[Endpoint]:
        """Return the cached result of a recent slow lookup, or nothing. Raises its OSError if it failed."""
        kept = self._kept if now_s < self._kept_until_s else ()
        if isinstance(kept, OSError):
            raise kept
        return kept

    def forget_answer(self) -> None:
        self._kept_until_s = -inf

    def count_refusal(self) -> None:
        self._refusal_count += 1
        if self._refusal_count > KEEP_REFUSALS_MAX:
            self.forget_answer()

    def demote(self, endpoint: Endpoint) -> None:
        """Try this endpoint last from now on."""
        others = [each for each in self._demoted if each != endpoint]
        self._demoted = [*others, endpoint][-DEMOTED_MAX:]

    def in_order(self, found: Sequence[Endpoint]) -> list[Endpoint]:
        """Sort an answer: first in the resolver's order, and then the demoted endpoints, oldest first."""
        demoted = self._demoted
        return [each for each in found if each not in demoted] + [each for each in demoted if each in found]


class Failure(StrEnum):
    """The kinds of connection failure that affect which address is tried next."""

    SILENT = "silent"
    """The lookup or TCP got no answer in time."""
    UNTRUSTED = "untrusted"
    """The node's certificate did not verify."""


@dataclass(slots=True)
class Dial:
    """One attempt to connect. The caller sets its limits, and the dialler records what happened."""

    route: Route
    reach_s: float = inf
    """A shorter timeout for TCP, because there is another address to try."""
    distrusted: frozenset[Endpoint] | None = None
    """The endpoints at which an untrusted certificate ends the search. None stands for all."""
    is_listed: bool = True
    """Whether the address is a configured one. False if only a follower's redirect named it."""
    is_repeated: bool = False
    """Whether an unanswered TCP connect is repeated in parallel.

    A load balancer may have sent it to a host that is down.
    """
    listed: Sequence[Route] = ()
    """The program's configured addresses, where it can ask who leads if this node falls silent."""
    endpoints: Sequence[Endpoint] = ()
    """The IP addresses that the lookup returned, in the order in which to try them."""
    lookup_s: float = 0.0
    refusals: dict[Endpoint, OSError] = field(default_factory=dict)
    """The error of each endpoint that failed before the timeout."""
    reached: Endpoint | None = None
    """The endpoint that accepted the TCP connection."""
    failure: Failure | None = None
    successor: str = ""
    """Where to find the new leader, if the connection was left because there is one."""

    @classmethod
    def of(cls, target: Dial | Address | str) -> Dial:
        """Return `target` if it is a Dial, or else a Dial for that address. Raises BadRequest."""
        if isinstance(target, Dial):
            return target
        return cls(Route(parse_address(target) if isinstance(target, str) else target))

    @property
    def address(self) -> Address:
        return self.route.address

    def found(self, endpoints: Sequence[Endpoint], lookup_s: float) -> None:
        self.endpoints = self.route.in_order(endpoints)
        self.lookup_s = lookup_s

    def lookup_timeout_s(self, timeout_s: float) -> float:
        """Return the time for the lookup. By default it just outlasts the 5 s of a dead name server."""
        return min(self.reach_s + (timeout_s if self.is_listed else 0.0), LOOKUP_S_MAX)

    def tcp_timeout_s(self, left_s: float) -> float:
        """Return the timeout for opening TCP, long enough for even the last endpoint to get `reach_s`."""
        return min(self.reach_s + STAGGER_S * (len(self.endpoints) - 1), left_s)

    def repeats(self) -> Iterator[Endpoint]:
        """Yield the endpoints to try again in parallel, one every REPEAT_S.

        They take turns, except those that have refused.
        """
        for turn in range(REPEATS_MAX if self.is_repeated else 0):
            if silent := [each for each in self.endpoints if each not in self.refusals]:
                yield silent[turn % len(silent)]

    def lookup_timed_out(self) -> DialTimeout:
        self.failure = Failure.SILENT
        return DialTimeout(f"the DNS lookup of {self.address.host} did not finish in time")

    def tcp_failed(self, error: OSError, timeout_s: float) -> OSError:
        """Return the error to raise when no endpoint accepted the connection."""
        if self.is_repeated and isinstance(error, ConnectionRefusedError):
            self.route.count_refusal()
        else:
            self.route.forget_answer()  # the node may have moved
        tried = ", ".join(
            f"{each.sockaddr[0]}: {self.refusals.get(each, 'no answer')}" for each in self.endpoints
        )
        if not isinstance(error, TimeoutError):
            return OSError(tried) if self.refusals else error
        self.failure = Failure.SILENT
        text = f"no connection to {self.address} within {round(timeout_s, 2):g} s"
        if len(self.endpoints) > 1:
            text += f" ({tried})"
        if self.lookup_s >= SLOW_LOOKUP_S:
            text += f", after a DNS lookup of {self.lookup_s:.1f} s"
        return DialTimeout(text)

    def tls_timed_out(self) -> DialTimeout:
        return DialTimeout(f"no connection to {self.address}: the TLS handshake did not finish in time")


class DialTimeout(OSError):
    """A step of an attempt took too long. The message names the step and the address."""
