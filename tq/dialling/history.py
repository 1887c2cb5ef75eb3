"""Remembers what went wrong at each address. No I/O; `tq/dialling/DESIGN.md` states the rules."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from tq.dialling.routes import Dial, Endpoint, Failure, Route
from tq.errors import BrokerUnavailable, NotLeader, TqError
from tq.model.parsing import ADDRESSES_MAX, Address

FIRST_TRY_S = 0.5
"""How long an address first gets to answer, if there is another to try. A dead host never refuses."""
BRIEF_TRIES = 4
"""How many times a silent address is tried with a short timeout before it gets the whole one."""
MEMORY_S = 60.0
"""How long a failure is remembered. Longer than a round of all addresses."""
RECORDS_MAX = 2 * ADDRESSES_MAX
"""The most addresses that are remembered, including leaders that are not among the configured ones."""


@dataclass(slots=True)
class _Record:
    route: Route
    silences: int = 0
    """The number of attempts in a row that got no answer."""
    problem: str = ""
    failed_at_s: float = -inf


class DialHistory:
    """The recent failures of a program's attempts to connect, by address."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._records: dict[Address, _Record] = {}
        self.distrusted: frozenset[Endpoint] = frozenset()
        """The endpoints whose certificate did not verify since any node last answered."""

    def route(self, address: Address) -> Route:
        return self._record(address).route

    def reach_s(self, address: Address) -> float:
        """Return how long to wait for the address before trying another."""
        silences = self._record(address).silences
        return FIRST_TRY_S * (1 << silences) if silences < BRIEF_TRIES else inf

    def answered(self, address: Address) -> None:
        """Record that a node completed the handshake."""
        record = self._record(address)
        record.silences = 0
        record.problem = ""
        self.distrusted = frozenset()

    def failed(self, dial: Dial, error: TqError, *, has_alternative: bool, is_cut_short: bool) -> TqError:
        """Record a failed attempt to connect, and return the error to act on. See `NodeSelector.review`."""
        address = dial.address
        record = self._record(address)
        if isinstance(error, NotLeader):
            self.answered(address)
            record.problem = f"{address} is not the leader"
        elif not (is_cut_short and record.problem):
            record.problem = error.text if address.host in error.text else f"{address}: {error.text}"
        record.failed_at_s = self._now_s()
        record.silences += dial.failure is Failure.SILENT
        if dial.reached is None:
            return error
        dial.route.demote(dial.reached)
        if dial.failure is not Failure.UNTRUSTED:
            return error
        self.distrusted |= {dial.reached}
        is_final = not has_alternative or dial.distrusted is None or dial.reached in dial.distrusted
        return error if is_final else BrokerUnavailable(error.text)

    def problems(self) -> list[str]:
        """Return what last went wrong at each address that has failed lately."""
        since_s = self._now_s() - MEMORY_S
        records = list(self._records.values())  # another thread may add one
        return [each.problem for each in records if each.problem and each.failed_at_s > since_s]

    def _record(self, address: Address) -> _Record:
        if (record := self._records.get(address)) is None:
            if len(self._records) >= RECORDS_MAX:
                del self._records[next(iter(self._records))]
            record = self._records[address] = _Record(Route(address))
        elif self._now_s() - record.failed_at_s >= MEMORY_S:
            record.silences = 0
            record.problem = ""
        return record
