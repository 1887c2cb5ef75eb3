"""Moves one queue of a rustq deployment into a tq broker: its messages, and the jobs that only the store knows.

Every step may be done again: a job keeps its id, and submitting an id again gives the task that exists; a message is
acknowledged after its task is safe. What is not moved is counted and left where it is.

A job of a deployment as a task of a broker: what carries over, and what is noted beside it.
"""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from aiormq import exceptions, spec
from aiormq.channel import Channel

from tq import ids
from tq.client.chunking import validation_problem
from tq.client.task import Task
from tq.errors import BadRequest, BrokerUnavailable, PayloadTooLarge
from tq.integrations.rustq.backoff import NANOS_PER_MS, BackoffStrategy, Kind
from tq.integrations.rustq.job import BadJob, Job, JobStatus, from_json
from tq.integrations.rustq.names import QueueNames
from tq.integrations.rustq.rabbitmq.connection import LOST, RPC_SECONDS, Link, answered, close_channel
from tq.integrations.rustq.rabbitmq.recovery import Recovery
from tq.integrations.rustq.storage import JobStorage
from tq.limits import TIME_MS_MAX
from tq.retry import DELAY_MS_MAX
from tq.task import CANCELLED, COMPLETED, DEAD_LETTER, RETRIES_MAX, TIMEOUT_MS_MAX, EndedTask

ID_SPACE = uuid.UUID("6f6b8a52-7c1d-5d1e-9a40-7471727573ff")
"""Names of jobs that are no UUIDs become ids in it, the same ones every time."""
NAME = "rustq_id"
"""Metadata of an adopted task: its id when that was no UUID."""
STATE_OF = {
    JobStatus.COMPLETED: COMPLETED,
    JobStatus.FAILED: DEAD_LETTER,
    JobStatus.CANCELLED: CANCELLED,
}
"""How a job ended -> how its task did."""


def task_of(job: Job, queue: str, delay_ms: int = 0) -> Task:
    """A job that waits, with the retries it has left. Raises BadRequest, PayloadTooLarge."""
    task_id, metadata = _named(job)
    return Task(
        job.job_type,
        job.payload,
        job.additions.priority,
        task_id=ids.to_text(task_id),
        queue=queue,
        delay=min(delay_ms, DELAY_MS_MAX) / 1000 if delay_ms else None,
        timeout=_timeout_ms(job) / 1000,
        max_retries=min(max(job.max_retries - job.retry_count, 0), RETRIES_MAX),
        retry=left_of(job.backoff, job.retry_count).policy(),
        metadata=metadata,
    )


def ended_of(job: Job, queue: str, status: JobStatus) -> EndedTask:
    """A job that has ended so. rustq keeps neither results nor who ran it, and says when in seconds."""
    task_id, metadata = _named(job)
    state = STATE_OF[status]
    return EndedTask(
        task_id,
        job.job_type,
        state,
        job.payload,
        error=job.last_error or "",
        queue=queue,
        priority=job.additions.priority,
        timeout_ms=_timeout_ms(job),
        max_retries=min(job.max_retries, RETRIES_MAX),
        retry=job.backoff.policy(),
        # Its last run failed as well, and no retry followed.
        failures=min(job.retry_count, RETRIES_MAX) + (state == DEAD_LETTER),
        created_ms=_ms(job.created_at),
        ended_ms=_ms(job.updated_at),
        metadata=metadata,
    )


def _named(job: Job) -> tuple[bytes, dict[str, str]]:
    """The id of its task, and the metadata that say so when it is another one."""
    try:
        return ids.from_text(job.id), {}
    except BadRequest:
        return uuid.uuid5(ID_SPACE, job.id).bytes, {NAME: job.id}


def _timeout_ms(job: Job) -> int:
    return min(job.additions.timeout_ms or TIMEOUT_MS_MAX, TIMEOUT_MS_MAX)


def _ms(seconds: int) -> int:
    return min(max(seconds, 0) * 1000, TIME_MS_MAX)


def left_of(backoff: BackoffStrategy, retries: int) -> BackoffStrategy:
    """What remains of a backoff after so many retries: a task begins to count anew."""
    if backoff.kind is Kind.EXPONENTIAL:
        return BackoffStrategy(backoff.kind, (backoff.delay_ms(retries) * NANOS_PER_MS,))
    if backoff.kind is Kind.CUSTOM:
        return BackoffStrategy(backoff.kind, backoff.nanos[retries:] or backoff.nanos[-1:])
    return backoff


Each = TypeVar("Each", Task, EndedTask)
BATCH_MAX = 500
Submit = Callable[[Sequence[Task]], Awaitable[int]]
"""Submits tasks; returns how many of them existed."""
Import = Callable[[Sequence[EndedTask]], Awaitable[int]]
"""Imports tasks that have ended; returns how many of them existed."""


class Count(NamedTuple):
    """One line of the report."""

    name: str
    meaning: str


COUNTS = (
    Count("messages", "messages read from the queues"),
    Count("moved", "jobs that are tasks now"),
    Count("already_there", "jobs that were tasks before"),
    Count("waiting", "of the moved: jobs without a message in the queue, with the delay that is left"),
    Count("failed", "of the moved: jobs that had failed; dead letters now, `tq-admin retry` runs them"),
    Count("completed", "of the moved: jobs that had completed"),
    Count("cancelled", "of the moved: jobs that had been cancelled"),
    Count("ended_messages", "of the messages: of jobs that the record says have ended; taken off the queue"),
    Count("unreadable", "messages that are no jobs; left in the queue"),
    Count("processing_left", "jobs that somebody still runs; left"),
    Count("broken_left", "documents that are no jobs; left"),
    Count("elsewhere_left", "jobs of other queues or types; left"),
    Count("refused_left", "jobs that no task can be; left"),
)


@dataclass
class Adoption:
    """One run. submit, bring_in: how tasks get into the broker; when is_dry they must only count.

    job_types: of the documents that do not say their queue (rustq's never do) those of these types are taken; empty =
        those of the messages that were found in the queue. on_step: told how many jobs each step dealt with.
    """

    names: QueueNames
    storage: JobStorage
    link: Link
    submit: Submit
    bring_in: Import
    now_ms: int
    job_types: Collection[str] = ()
    is_dry: bool = False
    on_step: Callable[[int], None] = lambda step: None
    counts: Counter[str] = field(default_factory=Counter)
    types_left: set[str] = field(default_factory=set)
    """Of the documents that were left because nothing tells whose they are."""
    refused: dict[str, str] = field(default_factory=dict)
    """Job id -> why no task can be it."""
    _types_found: set[str] = field(default_factory=set)
    _unread: list[int] = field(default_factory=list)
    _seen: set[str] = field(default_factory=set)

    async def consumers(self) -> int | None:
        """Workers that are still connected to the queue; None when RabbitMQ has no such queue."""
        counts = await self.link.counts(self.names.main)
        return None if counts is None else counts.consumers

    async def run(self) -> None:
        """Move everything. Raises BrokerUnavailable, OutcomeUnknown; running it again goes on."""
        for queue in self.names.lanes:
            await self._move_messages(queue)
        for status in JobStatus:
            async for job_ids in self.storage.ids(status):
                for first in range(0, len(job_ids), BATCH_MAX):
                    await self._move_documents(job_ids[first : first + BATCH_MAX], status)

    # ------------------------------------------------------------ messages

    async def _move_messages(self, queue: str) -> None:
        channel = await self.link.channel(confirms=False)
        try:
            if await self._look(channel, queue) is None:
                return
            self._unread = []
            while batch := await self._read(channel, queue):
                await self._move_waiting(await self._not_ended([job for _, job in batch]), are_due=True)
                if not self.is_dry:
                    for tag, job in batch:
                        if job.id not in self.refused:
                            await answered(channel.basic_ack(tag))
                self.on_step(len(batch))
        except LOST as error:
            raise BrokerUnavailable(f"RabbitMQ was lost on the way: {error}; run it again") from error
        finally:
            # What was read and not acknowledged goes back to its place in the queue.
            await close_channel(channel)

    async def _look(self, channel: Channel, queue: str) -> spec.Queue.DeclareOk | None:
        """None = there is no such queue."""
        try:
            return await answered(channel.queue_declare(queue, passive=True, timeout=RPC_SECONDS))
        except exceptions.ChannelNotFoundEntity:
            return None

    async def _read(self, channel: Channel, queue: str) -> list[tuple[int, Job]]:
        """Up to BATCH_MAX jobs, held unacknowledged; empty at the end of the queue."""
        batch: list[tuple[int, Job]] = []
        while len(batch) < BATCH_MAX:
            message = await answered(channel.basic_get(queue, timeout=RPC_SECONDS))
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
                continue  # a set may keep an id that has moved on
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

    async def _not_ended(self, jobs: Sequence[Job]) -> list[Job]:
        """Those of the messages that are to run. The record of an end outlives a message that was not acknowledged."""
        documents = await self.storage.get_documents([job.id for job in jobs])
        left = [job for job, (_, status) in zip(jobs, documents, strict=True) if status not in STATE_OF]
        self.counts["ended_messages"] += len(jobs) - len(left)
        return left

    async def _move_waiting(self, jobs: Sequence[Job], *, are_due: bool) -> int:
        """How many were new. are_due: their messages have arrived; otherwise what is left of their delay counts."""
        self._seen.update(job.id for job in jobs)
        tasks = self._fitting(
            jobs, lambda job: task_of(job, self.names.main, 0 if are_due else self._left_ms(job))
        )
        existing = await self.submit(tasks) if tasks else 0
        return self._count(len(tasks), existing)

    async def _move_ended(self, jobs: Sequence[Job], status: JobStatus) -> None:
        tasks = self._fitting(jobs, lambda job: ended_of(job, self.names.main, status))
        existing = await self.bring_in(tasks) if tasks else 0
        self.counts[status.value.lower()] += self._count(len(tasks), existing)

    def _fitting(self, jobs: Sequence[Job], task_for: Callable[[Job], Each]) -> list[Each]:
        """The tasks for these jobs, but for those that none can be."""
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
        return max(0, Recovery.due_ms(job) - self.now_ms)
