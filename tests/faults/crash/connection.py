"""A connection that reconnects and resends requests across broker restarts."""

import asyncio

from tests.faults.crash.history import History
from tq.client.aio.connection import ClientConnection
from tq.errors import BrokerUnavailable, Outcome, TqError
from tq.messages import Reply, Request

DIAL_SECONDS = 0.02
REQUEST_SECONDS_MAX = 20.0
"""Longer than any restart takes."""
ATTEMPTS_MAX = 500


class RawConnection:
    def __init__(self, address: str, history: History) -> None:
        self._address = address
        self._history = history
        self._link: ClientConnection | None = None

    async def call(self, request: Request) -> Reply:
        """Send the request once."""
        if self._link is None or not self._link.is_usable:
            self._link = await ClientConnection.open(self._address)
        return await self._link.request(request, asyncio.get_running_loop().time() + REQUEST_SECONDS_MAX)

    async def insist(self, request: Request, *, unknown_max: int = ATTEMPTS_MAX) -> Reply:
        """The same request until it is answered: submits carry their ids, so repeating them is safe.

        Raises what the broker rejected, and OutcomeUnknown after unknown_max unknown outcomes.
        """
        unknown = 0
        for _ in range(ATTEMPTS_MAX):
            try:
                return await self.call(request)
            except TqError as error:
                if error.outcome is Outcome.REJECTED:
                    raise
                if error.outcome is Outcome.UNKNOWN:
                    unknown += 1
                    self._history.counts["unknown outcomes"] += 1
                    if unknown >= unknown_max:
                        raise
            await asyncio.sleep(DIAL_SECONDS)
        raise BrokerUnavailable(f"no answer in {ATTEMPTS_MAX} tries")

    def close(self) -> None:
        if self._link is not None:
            self._link.close()
