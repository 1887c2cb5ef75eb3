"""Pulls one task at a time for a session that has no capacity."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from tq.errors import BrokerUnavailable, LeaseLost, Outcome, RateLimited, TqError
from tq.messages import Claim, Claimed, Delivery, ListWorkers, Prefetch, Reply, Workers
from tq.worker.link.result_sender import Requester
from tq.worker.link.worker_session import WorkerSession

POLL_SECONDS = 0.005
"""How often a claim looks whether the session has registered."""
RETRY_SECONDS = 0.05


class ClaimSender:
    """Claims tasks on demand. Runs on the session's loop, and receives all of the session's deliveries.

    A claimed task can also arrive as a push: after a reconnect, or when the broker had no room for it in the
    reply. One that no claim is waiting for is requeued.
    """

    def __init__(self, session: WorkerSession, until_settled: Callable[[], Awaitable[None]]) -> None:
        self._until_settled = until_settled
        self._session = session
        self._connection: Requester | None = None
        self._turn = asyncio.Lock()
        self._received: Delivery | None = None

    def connect(self, connection: Requester) -> None:
        self._connection = connection

    def disconnect(self) -> None:
        self._connection = None

    def on_deliver(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            if self._turn.locked() and self._received is None:
                self._received = delivery
            else:
                self._session.forget([key := (delivery.task_id, delivery.token)])
                self._session.results.requeue([key])

    async def claim(self, timeout_s: float) -> Delivery | None:
        """Claim a task, or return None if the broker leased nothing.

        Raises BrokerUnavailable, or the broker's rejection.
        """
        async with self._turn:
            try:
                async with asyncio.timeout(timeout_s):
                    await self._claim_until_answered()
            except TimeoutError:
                if self._received is None:
                    raise BrokerUnavailable(f"the broker did not answer within {timeout_s:g} s") from None
            except TqError:
                if self._received is None:
                    raise
            finally:
                delivery, self._received = self._received, None
        if delivery is not None and delivery.is_isolated and self._connection is not None:
            # Until this start is confirmed, the broker would answer every claim with nothing.
            started = self._connection.request(Prefetch(0, ((delivery.task_id, delivery.token),)))
            started.add_done_callback(lambda done: done.cancelled() or done.exception())
        return delivery

    async def _claim_until_answered(self) -> None:
        while self._received is None:
            if (connection := self._connection) is None:
                await asyncio.sleep(POLL_SECONDS)
                continue
            try:
                await self._claim_once(connection)
                return
            except TqError as error:
                if error.outcome is Outcome.REJECTED and not isinstance(error, LeaseLost):
                    raise
                if not isinstance(error, RateLimited):
                    connection.close()  # registering again delivers whatever the claim has leased
                await asyncio.sleep(max(RETRY_SECONDS, error.retry_after_ms / 1000))

    async def _claim_once(self, connection: Requester) -> None:
        claimed = connection.request(Claim())
        claimed.add_done_callback(self._on_claimed)
        await asyncio.shield(claimed)  # a reply after the timeout still has a task to requeue
        if self._received is None:
            await self._until_settled()
        while self._received is None and await self._is_delivery_due(connection):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_SECONDS)

    def _on_claimed(self, claimed: asyncio.Future[Reply]) -> None:
        if not claimed.cancelled() and claimed.exception() is None:
            self._session.on_deliver(cast(Claimed, claimed.result()).tasks)

    async def _is_delivery_due(self, connection: Requester) -> bool:
        """Whether the broker has leased a task to this session that has not arrived."""
        workers = cast(Workers, await connection.request(ListWorkers())).workers
        own = [each for each in workers if each.session_id == self._session.identity.session_id]
        if not own:
            raise LeaseLost
        return len(own[0].task_ids) > self._session.held
