"""The `Engine` of a rustq deployment: messages in RabbitMQ, documents in a job store."""

import asyncio
import random
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import batched
from typing import NamedTuple

from tq.clock import SystemClock
from tq.dialling.selector import back_off_s
from tq.errors import BrokerUnavailable, Outcome, OutcomeUnknown, TqError
from tq.integrations.rustq.engine import EngineOptions, NewJob, RepeatableJob
from tq.integrations.rustq.handlers import Handlers
from tq.integrations.rustq.job import (
    NO_ADDITIONS,
    Additions,
    BadJob,
    Job,
    JobStatus,
    due_ms,
    from_json,
    to_json,
)
from tq.integrations.rustq.names import names_of, watch_ms
from tq.integrations.rustq.options import WorkerOptions
from tq.integrations.rustq.plugins import storage_of
from tq.integrations.rustq.rabbitmq.connection import AmqpConnection
from tq.integrations.rustq.rabbitmq.publisher import Message, Publisher
from tq.integrations.rustq.rabbitmq.recovery import COPY
from tq.integrations.rustq.rabbitmq.worker import RabbitWorker
from tq.integrations.rustq.storage import Entry, JobStorage, Trace, with_defaults
from tq.model.task import DEFAULT_PRIORITY

ADD_BATCH_MAX = 500
"""Jobs stored and published per batch."""
LATE_SECONDS = 1.0
"""Time beyond the timeout for a failed `add` to delete the records of unpublished jobs."""


class _Outgoing(NamedTuple):
    """A job's message that is about to be published.

    `is_known` means that the job was already stored, and may already be published.
    """

    entry: Entry
    message: Message
    is_known: bool = False


class DeploymentEngine:
    """The `Engine` that keeps messages in RabbitMQ and documents in a job store."""

    def __init__(self, options: EngineOptions) -> None:
        """Validate the options, without connecting. Raises BadRequest for an invalid URL or queue name."""
        self._options = options
        self._names = names_of(options.name)
        self._clock = SystemClock()
        self._rng = random.Random()
        self._driver = options.storage or storage_of(options.redis_url)
        self._storage = with_defaults(self._driver)
        self._publisher = Publisher(self._link("queue"), self._clock)

    @property
    def storage(self) -> JobStorage:
        return self._driver

    async def add(self, jobs: Sequence[NewJob]) -> None:
        timeout_s = self._options.timeout_s
        deadline_ms = self._clock.monotonic_ms() + round(timeout_s * 1000)

        def end_s() -> float:
            return asyncio.get_running_loop().time() + timeout_s + LATE_SECONDS

        try:
            async with asyncio.timeout_at(end_s()) as timeout:
                # A large add may take longer while it makes progress.
                await self._add(jobs, deadline_ms, lambda: timeout.reschedule(end_s()))
        except TimeoutError as error:
            # An unresponsive server; the per-request timeouts are much longer.
            raise OutcomeUnknown(f"Redis or RabbitMQ did not answer within {timeout_s:g} s") from error
        if repeatable := {job.job_id: 0 for job in jobs if isinstance(job, RepeatableJob)}:
            # Best effort: without the note, a repeated `add` publishes the job again.
            with suppress(BrokerUnavailable, TimeoutError):
                async with asyncio.timeout(LATE_SECONDS):
                    await self._storage.note_published(self._names.main, repeatable)

    async def get_job(self, job_id: str) -> Job | None:
        job = await self._storage.get_job(job_id)
        if job is None:
            return None
        # The status key is authoritative; the document's status is not updated.
        return job._replace(status=await self._storage.get_job_status(job_id) or job.status)

    async def get_job_status(self, job_id: str) -> JobStatus | None:
        return await self._storage.get_job_status(job_id)

    async def get_result(self, job_id: str) -> bytes | None:
        # A result is stored before the status, so it is read after it.
        status = await self._storage.get_job_status(job_id)
        (result,) = await self._storage.get_results([job_id])
        return result if status is JobStatus.COMPLETED else None

    def worker(self, handlers: Handlers, options: WorkerOptions) -> RabbitWorker:
        return RabbitWorker(
            names=self._names,
            link=self._link("worker"),
            storage=self._storage,
            publisher=self._publisher,
            handlers=handlers,
            options=options,
            worker_id=str(uuid.uuid4()),
            clock=self._clock,
            rng=self._rng,
        )

    async def close(self) -> None:
        await self._publisher.close()
        await self._storage.close()

    # ------------------------------------------------------------ internals

    async def _add(self, jobs: Sequence[NewJob], deadline_ms: int, on_progress: Callable[[], None]) -> None:
        before: asyncio.Task[None] | None = None
        try:
            for part in batched(jobs, ADD_BATCH_MAX):
                batch = await self._store([self._new(job) for job in part], deadline_ms)
                # Store each batch while the previous one is being published.
                if before is not None:
                    await self._await_previous(before, batch)
                    on_progress()
                before = asyncio.ensure_future(self._publish(batch, deadline_ms))
            if before is not None:
                await before
        except BaseException as error:
            if before is not None:
                if isinstance(error, asyncio.CancelledError):
                    before.cancel()
                await asyncio.gather(before, return_exceptions=True)
            raise

    async def _await_previous(self, before: asyncio.Task[None], batch: Sequence[_Outgoing]) -> None:
        """Wait for the previous batch. If it fails, delete this one, which is stored but unpublished."""
        try:
            await before
        except Exception:
            await self._forget([new.entry.job.id for new in batch if not new.is_known])
            raise

    def _link(self, role: str) -> AmqpConnection:
        return AmqpConnection(
            self._options.amqp_url, f"tq rustq {role} {self._names.main}", self._rng, self._options.tls
        )

    def _new(self, new: NewJob) -> _Outgoing:
        job, delay_ms = self._job(new), new.options.delay_ms
        document = to_json(job)
        queue = self._names.for_priority(job.additions.priority)
        return _Outgoing(Entry(job, document, watch_ms(delay_ms)), Message(queue, document, delay_ms))

    def _job(self, new: NewJob) -> Job:
        options = new.options
        now_ms = self._clock.now_ms()
        additions = Additions(
            self._names.main,
            options.priority_number,
            options.timeout_ms,
            now_ms + options.delay_ms if options.delay_ms else 0,
        )
        is_plain = not (additions.timeout_ms or additions.due_ms or additions.priority != DEFAULT_PRIORITY)
        return Job(
            new.job_id,
            new.job_type,
            new.payload,
            created_at=now_ms // 1000,
            updated_at=now_ms // 1000,
            max_retries=options.retries,
            backoff=options.backoff,
            additions=NO_ADDITIONS if is_plain else additions,
        )

    async def _store(self, batch: Sequence[_Outgoing], deadline_ms: int) -> Sequence[_Outgoing]:
        """Store jobs before publishing, so that workers find their records. Returns those to publish."""
        failures = 0
        unknown: OutcomeUnknown | None = None
        while True:
            try:
                before = await self._storage.store_jobs([new.entry for new in batch], self._names.main)
                return await self._to_publish(batch, before) if before else batch
            except (BrokerUnavailable, OutcomeUnknown) as error:
                unknown = error if isinstance(error, OutcomeUnknown) else unknown
                pause_s = back_off_s(failures, self._rng)
                failures += 1
                if self._clock.monotonic_ms() + pause_s * 1000 >= deadline_ms:
                    if unknown is not None and unknown is not error:
                        raise unknown from error
                    raise
                await asyncio.sleep(pause_s)

    async def _to_publish(
        self, batch: Sequence[_Outgoing], before: Sequence[JobStatus | None]
    ) -> list[_Outgoing]:
        """Select the new jobs, and the Pending ones that may never have been published."""
        pairs = list(zip(batch, before, strict=True))
        ids = [new.entry.job.id for new, status in pairs if status is JobStatus.PENDING]
        try:
            traces = await self._storage.get_traces(ids) if ids else {}
            ids = [job_id for job_id in ids if not traces.get(job_id, Trace()).is_confirmed]
            found = await self._storage.get_documents(ids) if ids else ()
        except BrokerUnavailable as error:
            raise _as_unknown(error) from error
        stored = {job_id: document for job_id, (document, _) in zip(ids, found, strict=True)}
        selected = []
        for new, status in pairs:
            if status is None:
                selected.append(new)
            elif new.entry.job.id in stored:
                selected.append(
                    _Outgoing(new.entry, self._copy(new, stored[new.entry.job.id] or b""), is_known=True)
                )
        return selected

    def _copy(self, new: _Outgoing, stored: bytes) -> Message:
        """Rebuild an existing job's message from its stored document and due time, if that is valid."""
        try:
            job = from_json(stored)
        except BadJob:
            return new.message._replace(headers=COPY)
        left_ms = max(0, due_ms(job) - self._clock.now_ms())
        return Message(self._names.for_priority(job.additions.priority), stored, left_ms, COPY)

    async def _publish(self, batch: Sequence[_Outgoing], deadline_ms: int) -> None:
        """Publish, deleting the records of jobs that certainly failed. Unknown outcomes are raised first."""
        if not batch:
            return
        left_s = max(0.001, (deadline_ms - self._clock.monotonic_ms()) / 1000)
        ends = await self._publisher.publish_all([new.message for new in batch], left_s)
        errors = [
            (new.entry.job.id, _as_unknown(end) if new.is_known else end)
            for new, end in zip(batch, ends, strict=True)
            if end is not None
        ]
        if not errors:
            return
        unpublished = [
            job_id
            for job_id, end in errors
            if isinstance(end, TqError) and end.outcome is not Outcome.UNKNOWN
        ]
        await self._forget(unpublished)
        unknown = [
            end for _, end in errors if not (isinstance(end, TqError) and end.outcome is not Outcome.UNKNOWN)
        ]
        raise unknown[0] if unknown else errors[0][1]

    async def _forget(self, job_ids: Sequence[str]) -> None:
        """Drop the records of new jobs that were not queued."""
        try:
            await self._storage.forget_jobs(job_ids)
        except BrokerUnavailable as error:
            raise OutcomeUnknown(
                f"a job was stored but not published, and may still run: {error.text}"
            ) from error


def _as_unknown(error: BaseException) -> BaseException:
    """Convert an error to OutcomeUnknown.

    An existing job may have been published earlier, so failing to republish it is an unknown outcome.
    """
    if isinstance(error, TqError) and error.outcome is not Outcome.UNKNOWN:
        return OutcomeUnknown(f"the job already exists and could not be republished: {error.text}")
    return error
