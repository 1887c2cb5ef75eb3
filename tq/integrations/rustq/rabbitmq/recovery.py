"""Republishes jobs that RabbitMQ lost, from the store: those of a deleted queue, and overdue delayed jobs.

RabbitMQ forwards messages from a delay queue without confirmation, so a crash at that point loses them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import cast

from tq.clock import Clock
from tq.errors import BadRequest, BrokerUnavailable
from tq.integrations.rustq.job import BadJob, Job, JobStatus, from_json
from tq.integrations.rustq.names import QueueNames
from tq.integrations.rustq.rabbitmq.connection import AmqpConnection, Counts, LoginRefused
from tq.integrations.rustq.rabbitmq.consumer import REDELIVERED
from tq.integrations.rustq.rabbitmq.publisher import Message, Publisher
from tq.integrations.rustq.storage import LEASE_MS, JobStorage
from tq.telemetry.logs import get_logger

log = get_logger("rustq")

PUBLISH_SECONDS = 30.0
REQUEUE_BATCH_MAX = 500
"""Jobs read and republished per batch."""
RECOVERY_LEASE_MS = 60_000
"""Duration of the recovery lease. It is renewed before each batch, which can take PUBLISH_SECONDS."""
RECHECK_MS = 10_000
"""Interval between checks of the same overdue job."""
OVERDUE_MAX = 200
BACKLOG_MS = 600_000
"""While its queue has a backlog, an overdue job is assumed to be in it for this long."""
HELD_MS = 2_000_000
"""How long a Rust worker may hold a job: just over RabbitMQ's 30-minute acknowledgement timeout."""

COPY = {REDELIVERED: 1}
"""Marks a possible duplicate. Without it, a message for a Failed job would run, as a requeued dead letter
does.
"""


class Recovery:
    """Recovers one queue. A job that it publishes twice runs once, because the store detects duplicates."""

    def __init__(
        self, names: QueueNames, storage: JobStorage, publisher: Publisher, link: AmqpConnection, clock: Clock
    ) -> None:
        self._names = names
        self._link = link
        self._storage = storage
        self._publisher = publisher
        self._clock = clock

    async def find_overdue(self) -> int:
        """Republish, once, the delayed jobs that appear lost, and return their number.

        Raises BrokerUnavailable or OutcomeUnknown.
        """
        ids = await self._storage.take_overdue(self._names.main, RECHECK_MS, OVERDUE_MAX)
        if not ids:
            return 0
        found = 0
        tolerance_ms = await self._tolerance_ms()
        for document, _ in await self._storage.get_documents(ids):
            job = self._readable(document)
            if document is None or job is None:
                continue
            queue = self._names.for_priority(job.additions.priority)
            late_ms = self._clock.now_ms() - self.due_ms(job)
            if not tolerance_ms[queue] or late_ms > tolerance_ms[queue]:
                found += await self._publish({job.id: Message(queue, document, headers=COPY)})
                # Published directly, so it cannot be lost again. Older drivers lack this method.
                forget_overdue = getattr(self._storage, "forget_overdue", None)
                if forget_overdue is not None:
                    await forget_overdue(self._names.main, [job.id])
        return found

    async def _tolerance_ms(self) -> dict[str, int]:
        """For each priority queue, how late a job may be before it is considered lost.

        AMQP does not report unacknowledged messages. tq workers skip duplicates, but a Rust worker prefetches
        everything and runs all of it. Rust workers consume only the main queue, so they show as extra
        consumers there. The low queue is counted before and after it, since a tq worker may start or stop
        meanwhile.
        """
        low_before = await self._link.counts(self._names.low) or Counts(0, 0)
        counts = {queue: await self._link.counts(queue) or Counts(0, 0) for queue in self._names.by_priority}
        tolerance_ms = {queue: BACKLOG_MS if counts[queue].ready else 0 for queue in counts}
        if counts[self._names.main].consumers > min(low_before.consumers, counts[self._names.low].consumers):
            tolerance_ms[self._names.main] = HELD_MS
        return tolerance_ms

    async def was_deleted(self, queue: str) -> bool:
        """Whether a consumer was cancelled by the queue's deletion rather than by its node going down.

        A queue that is available counts as deleted, because a producer may have recreated it already.
        """
        try:
            await self._link.counts(queue)
        except BrokerUnavailable:
            return False
        return True

    async def is_queue_lost(self) -> bool:
        """Whether the queue is new, was deleted or lost its data. Raises BrokerUnavailable.

        Call before declaring the queues and, if true, call `take_lost`. Call `note_served` afterwards.
        """
        main = await self._link.counts(self._names.main)
        # A producer may have recreated the main queue, but only workers declare the dead-letter queue.
        if main is None or await self._link.counts(self._names.dead) is not None:
            return main is None
        was_served = getattr(self._storage, "was_served", None)
        if not main.consumers or was_served is None:
            return True
        # If only Rust workers have served the queue, they would run duplicates. Recheck the dead-letter queue
        # in case another tq worker has just declared it and set the marker.
        return await was_served(self._names.main) and await self._link.counts(self._names.dead) is None

    async def note_served(self) -> None:
        """Set the served marker unless it exists, since it may hold a recovery lease."""
        was_served = getattr(self._storage, "was_served", None)
        with suppress(BrokerUnavailable):
            if was_served is not None and not await was_served(self._names.main):
                await self._note_served()

    async def _note_served(self) -> None:
        """Best effort: a read-only Redis must not stop a worker from starting."""
        note_served = getattr(self._storage, "note_served", None)
        if note_served is not None:
            with suppress(BrokerUnavailable):
                await note_served(self._names.main)

    async def take_lost(self, job_types: Collection[str] | None) -> Collection[str] | None:
        """Return the job types that this worker should `requeue`, or None. See `JobStorage.take_lost`."""
        take_lost = getattr(self._storage, "take_lost", None)
        if take_lost is not None:
            with suppress(BrokerUnavailable):
                return cast(
                    "Collection[str] | None", await take_lost(self._names.main, RECOVERY_LEASE_MS, job_types)
                )
        return job_types

    async def requeue(self, job_types: Collection[str]) -> int:
        """Republish Pending and Processing jobs and return their number. Idempotent.

        A document names its queue only if tq added it with options; the rest are selected by `job_types`.
        Processing jobs are delayed, and do not rerun while leased. Permanently rejected messages are skipped.
        Raises BrokerUnavailable, OutcomeUnknown or BadRequest.
        """
        requeued = 0
        for status in (JobStatus.PENDING, JobStatus.PROCESSING):
            async for ids in self._storage.ids(status):
                for first in range(0, len(ids), REQUEUE_BATCH_MAX):
                    await self.take_lost(job_types)
                    found = await self._storage.get_documents(ids[first : first + REQUEUE_BATCH_MAX])
                    messages = {
                        job.id: self._copy(job, document, is_running=status is JobStatus.PROCESSING)
                        for document, recorded in found
                        if document is not None
                        and recorded is status
                        and (job := self._lost(document, job_types)) is not None
                    }
                    requeued += await self._publish(messages)
        await self._note_served()
        return requeued

    def _lost(self, document: bytes | None, job_types: Collection[str]) -> Job | None:
        """Return the job if it appears to belong to this queue and is not still in a delay queue."""
        job = self._readable(document)
        if job is None:
            return None
        is_ours = job.additions.queue == self._names.main or (
            not job.additions.queue and job.job_type in job_types
        )
        return job if is_ours and self.due_ms(job) <= self._clock.now_ms() else None

    @staticmethod
    def _readable(document: bytes | None) -> Job | None:
        try:
            return from_json(document) if document is not None else None
        except BadJob:
            return None

    @staticmethod
    def due_ms(job: Job) -> int:
        """A Pending job's due time in Unix milliseconds."""
        if not job.retry_count:
            return job.additions.due_ms
        return job.updated_at * 1000 + job.backoff.delay_ms(job.retry_count - 1)

    def _copy(self, job: Job, document: bytes, *, is_running: bool) -> Message:
        queue = self._names.for_priority(job.additions.priority)
        return Message(queue, document, 2 * LEASE_MS if is_running else 0, COPY)

    async def _publish(self, messages: Mapping[str, Message]) -> int:
        """Publish messages, keyed by job id, and return how many succeeded."""
        if not messages:
            return 0
        queued = 0
        # An oversized message closes the channel, which would duplicate those sent before it.
        largest_first = sorted(messages, key=lambda job_id: -len(messages[job_id].body))
        ends = await self._publisher.publish_all([messages[each] for each in largest_first], PUBLISH_SECONDS)
        for job_id, end in zip(largest_first, ends, strict=True):
            if isinstance(end, BadRequest) and not isinstance(end, LoginRefused):
                log.error("not_requeued", f"cannot republish a lost job: {end.text}", task_id=job_id)
            elif end is not None:
                raise end
            else:
                queued += 1
        return queued
