"""What RabbitMQ lost is queued again from the record: jobs of a deleted queue, and delayed ones that never arrived.

RabbitMQ moves a message from a delay queue to its target without making sure; killed at that moment it has neither.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import cast

from tq.clock import Clock
from tq.errors import BadRequest, BrokerUnavailable
from tq.integrations.rustq.job import BadJob, Job, JobStatus, from_json
from tq.integrations.rustq.names import QueueNames
from tq.integrations.rustq.rabbitmq.connection import Counts, Link, NotAdmitted
from tq.integrations.rustq.rabbitmq.consumer import REDELIVERED
from tq.integrations.rustq.rabbitmq.publisher import Message, Publisher
from tq.integrations.rustq.storage import LEASE_MS, JobStorage
from tq.telemetry.logs import get_logger

log = get_logger("rustq")

PUBLISH_SECONDS = 30.0
TOGETHER_MAX = 500
"""Jobs of a lost queue that are read, and queued, together."""
LOST_MS = 60_000
"""Who queues them is believed to be alive for so long after each lot, which may take PUBLISH_SECONDS."""
AGAIN_MS = 10_000
"""How long after one look at an overdue job the next one follows."""
OVERDUE_MAX = 200
BACKLOG_MS = 600_000
"""While messages wait in its queue an overdue job is taken to be among them, for so long."""
HELD_MS = 2_000_000
"""For so long it may be in the hands of a rustq worker: RabbitMQ takes back what nobody has answered for within 30 minutes."""

COPY = {REDELIVERED: 1}
"""The first message may be there after all, and its job have failed for good by the time the second is read: only a dead letter
that somebody queues anew runs then."""


class Recovery:
    """Of one queue. A job that is queued twice by it runs once: the record tells the second that the first was there."""

    def __init__(
        self, names: QueueNames, storage: JobStorage, publisher: Publisher, link: Link, clock: Clock
    ) -> None:
        self._names = names
        self._link = link
        self._storage = storage
        self._publisher = publisher
        self._clock = clock

    async def find_overdue(self) -> int:
        """Queue delayed jobs again, once, that should have been begun by now and seem to be lost; returns how many.

        Raises BrokerUnavailable, OutcomeUnknown.
        """
        ids = await self._storage.take_overdue(self._names.main, AGAIN_MS, OVERDUE_MAX)
        if not ids:
            return 0
        found = 0
        patience_ms = await self._patience_ms()
        for document, _ in await self._storage.get_documents(ids):
            job = self._readable(document)
            if document is None or job is None:
                continue
            queue = self._names.lane(job.additions.priority)
            late_ms = self._clock.now_ms() - self.due_ms(job)
            if not patience_ms[queue] or late_ms > patience_ms[queue]:
                found += await self._publish({job.id: Message(queue, document, headers=COPY)})
                # It took no detour this time: from here on RabbitMQ does not lose it.
                # A driver of before does not know this.
                forget_overdue = getattr(self._storage, "forget_overdue", None)
                if forget_overdue is not None:
                    await forget_overdue(self._names.main, [job.id])
        return found

    async def _patience_ms(self) -> dict[str, int]:
        """For each lane, how late a job may be before it is taken for lost.

        RabbitMQ does not tell what is in somebody's hands. With a tq worker a copy does no harm, for the record tells it that
        the job runs. A rustq worker takes all there is, and runs what it has. It reads the main queue only, where tq's
        workers have as many consumers as on the others: who is there beyond those is none of tq's.
        """
        counts = {queue: await self._link.counts(queue) or Counts(0, 0) for queue in self._names.lanes}
        patience_ms = {queue: BACKLOG_MS if counts[queue].ready else 0 for queue in counts}
        if counts[self._names.main].consumers > counts[self._names.low].consumers:
            patience_ms[self._names.main] = HELD_MS
        return patience_ms

    async def is_queue_lost(self) -> bool:
        """RabbitMQ knows nothing of workers of this queue: it is new, or was deleted, or all data were lost.

        To be asked before a worker declares its queues, and `take_lost` called if so; `note_served` after. Raises BrokerUnavailable.
        """
        main = await self._link.counts(self._names.main)
        # Producers make the main queue anew before a worker is back; where the dead letters go only workers make.
        if main is None or await self._link.counts(self._names.dead) is not None:
            return main is None
        was_served = getattr(self._storage, "was_served", None)
        if not main.consumers or was_served is None:
            return True
        # It may be rustq's alone so far: its workers have the jobs, and would run copies as well. The second look is for a
        # worker that began at the same time: it had declared its queues when it left its note.
        return await was_served(self._names.main) and await self._link.counts(self._names.dead) is None

    async def note_served(self) -> None:
        """Unless there is a note, which may be that jobs are lost."""
        was_served = getattr(self._storage, "was_served", None)
        with suppress(BrokerUnavailable):
            if was_served is not None and not await was_served(self._names.main):
                await self._note_served()

    async def _note_served(self) -> None:
        """Try to. A Redis that takes no writes keeps no worker from beginning; the next one notes it."""
        note_served = getattr(self._storage, "note_served", None)
        if note_served is not None:
            with suppress(BrokerUnavailable):
                await note_served(self._names.main)

    async def take_lost(self, job_types: Collection[str] | None) -> Collection[str] | None:
        """As of `JobStorage`: what `requeue` is to be called with, by this worker."""
        take_lost = getattr(self._storage, "take_lost", None)
        if take_lost is not None:
            with suppress(BrokerUnavailable):
                return cast("Collection[str] | None", await take_lost(self._names.main, LOST_MS, job_types))
        return job_types

    async def requeue(self, job_types: Collection[str]) -> int:
        """Queue what the record says is Pending or Processing; returns how many.

        A document names its queue only when tq added it with options; of the others those of job_types are taken.
        What runs is queued with a delay: it is left alone if it still runs then.
        What RabbitMQ does not take, and never will, is passed over.
        Raises BrokerUnavailable, OutcomeUnknown, BadRequest; calling again is safe.
        """
        requeued = 0
        for status in (JobStatus.PENDING, JobStatus.PROCESSING):
            async for ids in self._storage.ids(status):
                for first in range(0, len(ids), TOGETHER_MAX):
                    await self.take_lost(job_types)
                    found = await self._storage.get_documents(ids[first : first + TOGETHER_MAX])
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
        """The job, if it was in this queue as far as one can know, and does not wait in a delay queue, which is there."""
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
        """When a Pending job is to run, as far as its document says; wall milliseconds."""
        if not job.retry_count:
            return job.additions.due_ms
        return job.updated_at * 1000 + job.backoff.delay_ms(job.retry_count - 1)

    def _copy(self, job: Job, document: bytes, *, is_running: bool) -> Message:
        queue = self._names.lane(job.additions.priority)
        return Message(queue, document, 2 * LEASE_MS if is_running else 0, COPY)

    async def _publish(self, messages: Mapping[str, Message]) -> int:
        """messages: by job id. Returns how many are queued."""
        if not messages:
            return 0
        queued = 0
        # RabbitMQ closes the channel over one that is too large for it. What went before that would go twice.
        largest_first = sorted(messages, key=lambda job_id: -len(messages[job_id].body))
        ends = await self._publisher.publish_all([messages[each] for each in largest_first], PUBLISH_SECONDS)
        for job_id, end in zip(largest_first, ends, strict=True):
            if isinstance(end, BadRequest) and not isinstance(end, NotAdmitted):
                log.error("not_requeued", f"a lost job is in the store only: {end.text}", task_id=job_id)
            elif end is not None:
                raise end
            else:
                queued += 1
        return queued
