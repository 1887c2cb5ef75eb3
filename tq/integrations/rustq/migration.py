"""Migrates a rustq queue to a tq broker: its messages, then the jobs that exist only in the store.

Every step is idempotent. Jobs keep their ids, and a message is acknowledged only after its task is durable.
Anything not migrated is counted and left in place.
"""

import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from aiormq import spec
from aiormq.channel import Channel

from tq.client.chunking import validation_problem
from tq.client.task import Task
from tq.errors import BadRequest, BrokerUnavailable, PayloadTooLarge, Unsupported
from tq.integrations.rustq.backoff import NANOS_PER_MS, BackoffStrategy, Kind
from tq.integrations.rustq.job import BadJob, Job, JobStatus, due_ms, from_json
from tq.integrations.rustq.names import QueueNames
from tq.integrations.rustq.rabbitmq.connection import (
    CONNECTION_ERRORS,
    RPC_SECONDS,
    AmqpConnection,
    close_channel,
    guarded,
)
from tq.integrations.rustq.storage import JobStorage, with_defaults
from tq.model import ids
from tq.model.limits import TIME_MS_MAX
from tq.model.retry import DELAY_MS_MAX
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, RETRIES_MAX, TIMEOUT_MS_MAX, EndedTask

ID_SPACE = uuid.UUID("6f6b8a52-7c1d-5d1e-9a40-7471727573ff")
"""UUIDv5 namespace for job ids that are not UUIDs."""
ORIGINAL_ID_KEY = "rustq_id"
"""Metadata key for the original id of such a job."""
STATE_OF = {
    JobStatus.COMPLETED: COMPLETED,
    JobStatus.FAILED: DEAD_LETTER,
    JobStatus.CANCELLED: CANCELLED,
}
"""Task state for each terminal job status."""


def task_of(job: Job, queue: str, delay_ms: int = 0) -> Task:
    """Convert a waiting job, with its remaining retries. Raises BadRequest or PayloadTooLarge."""
    task_id, metadata = _task_identity(job)
    return Task(
        job.job_type,
        job.payload,
        job.additions.priority,
        task_id=ids.to_text(task_id),
        queue=queue,
        delay=min(delay_ms, DELAY_MS_MAX) / 1000 if delay_ms else None,
        timeout=_timeout_ms(job) / 1000,
        max_retries=min(max(job.max_retries - job.retry_count, 0), RETRIES_MAX),
        retry=remaining_backoff(job.backoff, job.retry_count).policy(),
        metadata=metadata,
    )


def ended_of(job: Job, queue: str, status: JobStatus, result: bytes = b"") -> EndedTask:
    """Convert a finished job. rustq records no worker, and its times are in seconds."""
    task_id, metadata = _task_identity(job)
    state = STATE_OF[status]
    return EndedTask(
        task_id,
        job.job_type,
        state,
        job.payload,
        result,
        error=job.last_error or "",
        queue=queue,
        priority=job.additions.priority,
        timeout_ms=_timeout_ms(job),
        max_retries=min(job.max_retries, RETRIES_MAX),
        retry=job.backoff.policy(),
        # The final failure is not included in retry_count.
        failures=min(job.retry_count, RETRIES_MAX) + (state == DEAD_LETTER),
        created_ms=_ms(job.created_at),
        ended_ms=_ms(job.updated_at),
        metadata=metadata,
    )


def _task_identity(job: Job) -> tuple[bytes, dict[str, str]]:
    """Return the task id, and metadata with the original id if it differs."""
    try:
        return ids.from_text(job.id), {}
    except BadRequest:
        return uuid.uuid5(ID_SPACE, job.id).bytes, {ORIGINAL_ID_KEY: job.id}


def _timeout_ms(job: Job) -> int:
    return min(job.additions.timeout_ms or TIMEOUT_MS_MAX, TIMEOUT_MS_MAX)


def _ms(seconds: int) -> int:
    return min(max(seconds, 0) * 1000, TIME_MS_MAX)


def remaining_backoff(backoff: BackoffStrategy, retries: int) -> BackoffStrategy:
    """Skip the first `retries` delays, because the task's retry count restarts at zero."""
    if backoff.kind is Kind.EXPONENTIAL:
        return BackoffStrategy(backoff.kind, (backoff.delay_ms(retries) * NANOS_PER_MS,))
    if backoff.kind is Kind.CUSTOM:
        return BackoffStrategy(backoff.kind, backoff.nanos[retries:] or backoff.nanos[-1:])
    return backoff


BATCH_MAX = 500
Submit = Callable[[Sequence[Task]], Awaitable[int]]
"""Submits tasks; returns how many of them existed."""
Import = Callable[[Sequence[EndedTask]], Awaitable[int]]
"""Imports finished tasks; returns how many of them existed."""


class Count(NamedTuple):
    """One line of the report."""

    name: str
    meaning: str


COUNTS = (
    Count("messages", "messages read from the queues"),
    Count("moved", "jobs migrated"),
    Count("already_there", "jobs migrated earlier"),
    Count("waiting", "migrated jobs that had no message; they keep their remaining delay"),
    Count("failed", "migrated as dead letters; `tq-admin retry` reruns them"),
    Count("completed", "migrated as completed"),
    Count("cancelled", "migrated as cancelled"),
    Count("ended_messages", "messages of finished jobs; removed from the queue"),
    Count("unreadable", "invalid messages; left in the queue"),
    Count("processing_left", "running jobs; skipped"),
    Count("broken_left", "invalid documents; skipped"),
    Count("elsewhere_left", "jobs of other queues or types; skipped"),
    Count("refused_left", "jobs that are not valid tasks; skipped"),
)


@dataclass
class QueueMigration:
    """One migration run. In a dry run, the two broker callbacks must only count.

    rustq's documents do not name their queue, so they are selected by `job_types`, which defaults to the
    types found in the queue's messages. `on_step` receives the number of jobs in each step.
    """

    names: QueueNames
    storage: JobStorage
    link: AmqpConnection
    submit: Submit
    import_finished: Import
    now_ms: int
    job_types: Collection[str] = ()
    is_dry: bool = False
    on_step: Callable[[int], None] = lambda step: None
    counts: Counter[str] = field(default_factory=Counter)
    types_left: set[str] = field(default_factory=set)
    """Types of the documents skipped because their queue is unknown."""
    refused: dict[str, str] = field(default_factory=dict)
    """The validation error for each rejected job id."""
    _types_found: set[str] = field(default_factory=set)
    _seen: set[str] = field(default_factory=set)

    async def consumers(self) -> int | None:
        """The queue's consumer count, or None if it does not exist."""
        counts = await self.link.counts(self.names.main)
        return None if counts is None else counts.consumers

    async def run(self) -> None:
        """Migrate everything. After BrokerUnavailable or OutcomeUnknown, run it again to resume."""
        for queue in self.names.by_priority:
            await self._move_messages(queue)
        for status in JobStatus:
            async for job_ids in self.storage.ids(status):
                for first in range(0, len(job_ids), BATCH_MAX):
                    await self._move_documents(job_ids[first : first + BATCH_MAX], status)

    # ------------------------------------------------------------ messages

    async def _move_messages(self, queue: str) -> None:
        channel = await self.link.channel(confirms=False)
        try:
            if await self.link.counts(queue) is None:
                return
            while batch := await self._read(channel, queue):
                await self._move_waiting(await self._unfinished([job for _, job in batch]), are_due=True)
                if not self.is_dry:
                    for tag, job in batch:
                        if job.id not in self.refused:
                            await guarded(channel.basic_ack(tag))
                self.on_step(len(batch))
        except CONNECTION_ERRORS as error:
            raise BrokerUnavailable(f"lost the RabbitMQ connection: {error}; run again to resume") from error
        finally:
            # Closing the channel requeues unacknowledged messages in their original order.
            await close_channel(channel)

    async def _read(self, channel: Channel, queue: str) -> list[tuple[int, Job]]:
        """Up to BATCH_MAX jobs, held unacknowledged; empty at the end of the queue."""
        batch: list[tuple[int, Job]] = []
        while len(batch) < BATCH_MAX:
            message = await guarded(channel.basic_get(queue, timeout=RPC_SECONDS))
            if not isinstance(message.delivery, spec.Basic.GetOk) or message.delivery.delivery_tag is None:
                break
            self.counts["messages"] += 1
            try:
                job = from_json(message.body)
            except BadJob:
                self.counts["unreadable"] += 1
                continue
            self._types_found.add(job.job_type)
            batch.append((message.delivery.delivery_tag, job))
        return batch

    # ------------------------------------------------------------ documents

    async def _move_documents(self, job_ids: Sequence[str], status: JobStatus) -> None:
        moving: list[Job] = []
        for document, recorded in await self.storage.get_documents(job_ids):
            if document is None or recorded is not status:
                continue  # Status sets can contain stale ids.
            try:
                job = from_json(document)
            except BadJob:
                self.counts["broken_left"] += 1
                continue
            if not self._is_ours(job):
                self.counts["elsewhere_left"] += 1
            elif job.id not in self._seen:
                moving.append(job)
        if status is JobStatus.PROCESSING:
            self.counts["processing_left"] += len(moving)
        elif status is JobStatus.PENDING:
            self.counts["waiting"] += await self._move_waiting(moving, are_due=False)
        else:
            await self._move_ended(moving, status)
        self.on_step(len(job_ids))

    def _is_ours(self, job: Job) -> bool:
        if job.additions.queue:
            return job.additions.queue == self.names.main
        is_ours = job.job_type in (self.job_types or self._types_found)
        if not is_ours and not self.job_types:
            self.types_left.add(job.job_type)
        return is_ours

    # ------------------------------------------------------------ into the broker

    async def _unfinished(self, jobs: Sequence[Job]) -> list[Job]:
        """Filter out jobs that finished but whose message was never acknowledged."""
        documents = await self.storage.get_documents([job.id for job in jobs])
        left = [job for job, (_, status) in zip(jobs, documents, strict=True) if status not in STATE_OF]
        self.counts["ended_messages"] += len(jobs) - len(left)
        return left

    async def _move_waiting(self, jobs: Sequence[Job], *, are_due: bool) -> int:
        """Return the number of new tasks. Unless `are_due`, each keeps its remaining delay."""
        self._seen.update(job.id for job in jobs)
        tasks = self._convert_valid(
            jobs, lambda job: task_of(job, self.names.main, 0 if are_due else self._left_ms(job))
        )
        existing = await self.submit(tasks) if tasks else 0
        return self._count(len(tasks), existing)

    async def _move_ended(self, jobs: Sequence[Job], status: JobStatus) -> None:
        results = await self._results([job.id for job in jobs if status is JobStatus.COMPLETED])
        tasks = self._convert_valid(
            jobs, lambda job: ended_of(job, self.names.main, status, results.get(job.id) or b"")
        )
        existing = await self.import_finished(tasks) if tasks else 0
        self.counts[status.value.lower()] += self._count(len(tasks), existing)

    async def _results(self, job_ids: Sequence[str]) -> dict[str, bytes | None]:
        try:
            return dict(zip(job_ids, await with_defaults(self.storage).get_results(job_ids), strict=True))
        except Unsupported:
            return {}

    def _convert_valid[Each: (Task, EndedTask)](
        self, jobs: Sequence[Job], task_for: Callable[[Job], Each]
    ) -> list[Each]:
        """Convert jobs, recording invalid ones in `refused`."""
        tasks = []
        for job in jobs:
            try:
                task = task_for(job)
                reason = validation_problem(task.spec_with(b"") if isinstance(task, Task) else task)
            except (BadRequest, PayloadTooLarge) as error:
                reason = error.text
            if reason:
                self.refused[job.id] = reason
            else:
                tasks.append(task)
        self.counts["refused_left"] = len(self.refused)
        return tasks

    def _count(self, tasks: int, existing: int) -> int:
        self.counts["moved"] += tasks - existing
        self.counts["already_there"] += existing
        return tasks - existing

    def _left_ms(self, job: Job) -> int:
        return max(0, due_ms(job) - self.now_ms)
