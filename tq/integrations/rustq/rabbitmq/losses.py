"""Detects that RabbitMQ may have lost messages of a queue.

A deleted queue loses all of its messages. A restart loses the transient ones, which are those that rustq
published. Workers detect a restart by a transient message of their own, the canary, which they put back only
when recovery is complete. The store's recovery lease does the same for a deletion.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from tq.clock import Clock
from tq.errors import BrokerUnavailable
from tq.integrations.rustq.names import QueueNames
from tq.integrations.rustq.rabbitmq.connection import AmqpConnection
from tq.integrations.rustq.rabbitmq.publisher import TRANSIENT, Message, Publisher
from tq.integrations.rustq.storage import JobStorage

RECOVERY_LEASE_MS = 60_000
"""The duration of the lease that lets one worker recover a queue's lost messages.

It is renewed before each batch, which can take 30 s.
"""


class Loss(NamedTuple):
    """What may be lost. Times are Unix milliseconds, or 0 if unknown.

    Attributes:
        job_types: Selects among the jobs whose queue is unknown.
        is_deletion: One of the queues is new or was deleted.
        emptied_ms: Every message that was in the main queue at this time is gone.
        restarted_ms: Every transient message published before this time is gone.
    """

    job_types: frozenset[str] = frozenset()
    is_deletion: bool = False
    is_restart: bool = False
    emptied_ms: int = 0
    restarted_ms: int = 0

    def joined(self, other: Loss | None) -> Loss:
        if other is None:
            return self
        return Loss(
            self.job_types | other.job_types,
            self.is_deletion or other.is_deletion,
            self.is_restart or other.is_restart,
            max(self.emptied_ms, other.emptied_ms),
            max(self.restarted_ms, other.restarted_ms),
        )


class LossDetector:
    """Collects the signs of loss that one worker sees, until `Recovery` takes them."""

    def __init__(
        self, names: QueueNames, storage: JobStorage, publisher: Publisher, link: AmqpConnection, clock: Clock
    ) -> None:
        self._names = names
        self._storage = storage
        self._publisher = publisher
        self._link = link
        self._clock = clock
        self._job_types: frozenset[str] = frozenset()
        self._reported: Loss | None = None
        self._has_connected = False
        self._is_canary_unchecked = False
        self._disconnected_ms = 0
        """When the worker first lost its channel after the canary was last seen."""

    async def connecting(self, job_types: Collection[str]) -> None:
        """Prepare to detect losses, before the queues are declared. Raises BrokerUnavailable."""
        self._job_types = frozenset(job_types)
        queues = (*self._names.by_priority, self._names.dead)
        missing = [queue for queue in queues if await self._link.counts(queue) is None]
        if missing:
            # On first connect the queue may be new, and jobs whose queue is unknown may belong to another.
            await self._report_deletion(missing, self._job_types if self._has_connected else frozenset())
        self._is_canary_unchecked = True

    async def disconnected(self, cancelled_queue: str | None) -> None:
        """Note that the consumers' channel is lost.

        `cancelled_queue` is set if RabbitMQ cancelled one of them.
        """
        self._has_connected = True
        self._disconnected_ms = self._disconnected_ms or self._clock.now_ms()
        if cancelled_queue is None:
            return
        try:
            await self._link.counts(cancelled_queue)
        except BrokerUnavailable:  # Its node is down, and the canary may be on another one.
            self._report_restart()
        else:  # It counts as deleted even if it exists, because a producer may have recreated it.
            await self._report_deletion([cancelled_queue], self._job_types)

    async def has_news(self) -> bool:
        """Whether there may be a loss for `take` to return. Raises BrokerUnavailable."""
        if (job_types := await self._take_lease(None)) is not None:  # A worker died during recovery.
            self._reported = Loss(frozenset(job_types), is_deletion=True).joined(self._reported)
        if self._is_canary_unchecked and await self.has_canary():
            self._is_canary_unchecked = False
            self._disconnected_ms = 0
        return self._is_canary_unchecked or self._reported is not None

    async def take(self) -> Loss | None:
        """Return what was lost since the last call. The caller holds the recovery lock."""
        if self._is_canary_unchecked:
            counts = await self._link.counts(self._names.canary)
            if counts is None and not self._has_connected:
                await self._put_canary()
            elif counts is None or not counts.ready:
                self._report_restart()
            self._is_canary_unchecked = False
        if self._reported is not None and self._reported.is_restart:
            await self._link.purge(self._names.canary)
        loss, self._reported = self._reported, None
        return loss

    async def has_canary(self) -> bool:
        counts = await self._link.counts(self._names.canary)
        return counts is not None and counts.ready > 0

    async def renew(self, loss: Loss) -> None:
        """Keep other workers from taking over a recovery."""
        if loss.is_deletion:
            await self._take_lease(loss.job_types)

    async def recovered(self, loss: Loss) -> None:
        if loss.is_restart:
            await self._put_canary()
        if loss.is_deletion and self._reported is None:
            await self._storage.note_served(self._names.main)

    async def _report_deletion(self, queues: Collection[str], job_types: frozenset[str]) -> None:
        emptied_ms = self._clock.now_ms() if self._names.main in queues else 0
        job_types = frozenset(await self._take_lease(job_types) or job_types)
        self._reported = Loss(job_types, is_deletion=True, emptied_ms=emptied_ms).joined(self._reported)

    def _report_restart(self) -> None:
        loss = Loss(self._job_types, is_restart=True, restarted_ms=self._disconnected_ms)
        self._reported = loss.joined(self._reported)

    async def _take_lease(self, job_types: Collection[str] | None) -> Collection[str] | None:
        """Try to take the recovery lease.

        Best effort: a read-only Redis must not stop a worker from starting.
        """
        with suppress(BrokerUnavailable):
            return await self._storage.take_lost(self._names.main, RECOVERY_LEASE_MS, job_types)
        return None

    async def _put_canary(self) -> None:
        """Publish a transient canary message, whose later absence shows that RabbitMQ has restarted.

        One attempt only: a retry might come after another restart, and hide it.
        """
        await self._publisher.publish(Message(self._names.canary, b"", mode=TRANSIENT), within_s=0)
        self._disconnected_ms = 0
