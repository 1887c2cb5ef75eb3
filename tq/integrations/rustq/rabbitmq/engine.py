"""The engine of a rustq deployment: jobs travel through RabbitMQ, their documents stand in a store."""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tq.client.routing import back_off_s
from tq.clock import SystemClock
from tq.errors import BrokerUnavailable, Outcome, OutcomeUnknown, TqError
from tq.integrations.rustq.engine import EngineOptions, NewJob
from tq.integrations.rustq.handlers import Handlers
from tq.integrations.rustq.job import NO_ADDITIONS, Additions, BadJob, Job, JobStatus, from_json, to_json
from tq.integrations.rustq.names import names_of, watch_ms
from tq.integrations.rustq.options import WorkerOptions
from tq.integrations.rustq.plugins import storage_of
from tq.integrations.rustq.rabbitmq.connection import Link
from tq.integrations.rustq.rabbitmq.publisher import Message, Publisher
from tq.integrations.rustq.rabbitmq.recovery import COPY, Recovery
from tq.integrations.rustq.rabbitmq.worker import DeploymentWorker
from tq.integrations.rustq.storage import Entry, JobStorage
from tq.task import DEFAULT_PRIORITY

ADDED_AT_ONCE_MAX = 500
"""Jobs of one `add` that are written, and queued, together."""
LATE_SECONDS = 1.0
"""What an `add` that has failed in time may take longer, to drop the records of what was not queued."""


class _New(NamedTuple):
    """is_known: its record was there before, and its message may be, too."""

    entry: Entry
    message: Message
    is_known: bool = False


class DeploymentEngine:
    """See `Engine`."""

    def __init__(self, options: EngineOptions) -> None:
        """Connects to nothing. Raises BadRequest for addresses or a name that cannot be."""
        self._options = options
        self._names = names_of(options.name)
        self._clock = SystemClock()
        self._rng = random.Random()
        self._storage = options.storage or storage_of(options.redis_url)
        self._publisher = Publisher(self._link("queue"), self._clock)

    @property
    def storage(self) -> JobStorage:
        return self._storage

    async def add(self, jobs: Sequence[NewJob]) -> None:
        timeout_s = self._options.timeout_s
        deadline_ms = self._clock.monotonic_ms() + round(timeout_s * 1000)

        def end_s() -> float:
            return asyncio.get_running_loop().time() + timeout_s + LATE_SECONDS

        try:
            async with asyncio.timeout_at(end_s()) as patience:
                # A million jobs may take longer, as long as they get on.
                await self._add(jobs, deadline_ms, lambda: patience.reschedule(end_s()))
        except TimeoutError as error:
            # A server that stands still: each of its answers would be waited for much longer.
            raise OutcomeUnknown(f"Redis or RabbitMQ did not answer within {timeout_s:g} s") from error

    async def get_job(self, job_id: str) -> Job | None:
        job = await self._storage.get_job(job_id)
        if job is None:
            return None
        # The word beside the document counts; the one inside stays what it was.
        return job._replace(status=await self._storage.get_job_status(job_id) or job.status)

    async def get_job_status(self, job_id: str) -> JobStatus | None:
        return await self._storage.get_job_status(job_id)

    def worker(self, handlers: Handlers, options: WorkerOptions) -> DeploymentWorker:
        return DeploymentWorker(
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

    # ------------------------------------------------------------ inside

    async def _add(self, jobs: Sequence[NewJob], deadline_ms: int, got_on: Callable[[], None]) -> None:
        before: asyncio.Task[None] | None = None
        try:
            for first in range(0, len(jobs), ADDED_AT_ONCE_MAX):
                part = jobs[first : first + ADDED_AT_ONCE_MAX]
                news = await self._store([self._new(job) for job in part], deadline_ms)
                # While RabbitMQ writes these the next ones go into the record.
                if before is not None:
                    await self._or_forget(before, news)
                    got_on()
                before = asyncio.ensure_future(self._publish(news, deadline_ms))
            if before is not None:
                await before
        except BaseException as error:
            if before is not None:
                if isinstance(error, asyncio.CancelledError):
                    before.cancel()
                await asyncio.gather(before, return_exceptions=True)
            raise

    async def _or_forget(self, before: asyncio.Task[None], news: Sequence[_New]) -> None:
        """Wait for the lot before. When it fails nobody queues these, which are in the record already."""
        try:
            await before
        except Exception:
            await self._forget([new.entry.job.id for new in news if not new.is_known])
            raise

    def _link(self, role: str) -> Link:
        return Link(
            self._options.amqp_url, f"tq rustq {role} {self._names.main}", self._rng, self._options.tls
        )

    def _new(self, new: NewJob) -> _New:
        job, delay_ms = self._job(new), new.options.delay_ms
        document = to_json(job)
        queue = self._names.lane(job.additions.priority)
        return _New(Entry(job, document, watch_ms(delay_ms)), Message(queue, document, delay_ms))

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

    async def _store(self, news: Sequence[_New], deadline_ms: int) -> Sequence[_New]:
        """The record first: a worker that finds no record of a message would have to make one up. Returns what is to be queued."""
        failures = 0
        unknown: OutcomeUnknown | None = None
        while True:
            try:
                before = await self._storage.store_jobs([new.entry for new in news], self._names.main)
                return await self._unread(news, before) if before else news
            except (BrokerUnavailable, OutcomeUnknown) as error:
                unknown = error if isinstance(error, OutcomeUnknown) else unknown
                pause_s = back_off_s(failures, self._rng)
                failures += 1
                if self._clock.monotonic_ms() + pause_s * 1000 >= deadline_ms:
                    if unknown is not None and unknown is not error:
                        raise unknown from error
                    raise
                await asyncio.sleep(pause_s)

    async def _unread(self, news: Sequence[_New], before: Sequence[JobStatus | None]) -> list[_New]:
        """Those whose message is missing, or may be: nobody has read it yet. before: the status of each that was known."""
        pairs = list(zip(news, before, strict=True))
        ids = [new.entry.job.id for new, status in pairs if status is JobStatus.PENDING]
        try:
            found = await self._storage.get_documents(ids) if ids else ()
        except BrokerUnavailable as error:
            raise _of_known(error) from error
        kept = {job_id: document for job_id, (document, _) in zip(ids, found, strict=True)}
        unread = []
        for new, status in pairs:
            if status is None:
                unread.append(new)
            elif status is JobStatus.PENDING:
                unread.append(_New(new.entry, self._copy(new, kept[new.entry.job.id] or b""), is_known=True))
        return unread

    def _copy(self, new: _New, kept: bytes) -> Message:
        """The message of a known job: as it is kept, and at its time. What is added now counts only if that is no job."""
        try:
            job = from_json(kept)
        except BadJob:
            return new.message._replace(headers=COPY)
        left_ms = max(0, Recovery.due_ms(job) - self._clock.now_ms())
        return Message(self._names.lane(job.additions.priority), kept, left_ms, COPY)

    async def _publish(self, news: Sequence[_New], deadline_ms: int) -> None:
        """Raises the gravest of the errors; the records of what surely was not queued are dropped."""
        if not news:
            return
        left_s = max(0.001, (deadline_ms - self._clock.monotonic_ms()) / 1000)
        ends = await self._publisher.publish_all([new.message for new in news], left_s)
        errors = [
            (new.entry.job.id, _of_known(end) if new.is_known else end)
            for new, end in zip(news, ends, strict=True)
            if end is not None
        ]
        if not errors:
            return
        surely_not = [
            job_id
            for job_id, end in errors
            if isinstance(end, TqError) and end.outcome is not Outcome.UNKNOWN
        ]
        await self._forget(surely_not)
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
                f"a job was not queued, and its record may bring it back: {error.text}"
            ) from error


def _of_known(error: BaseException) -> BaseException:
    """What became of a job that was known, when its message was not queued this time."""
    if isinstance(error, TqError) and error.outcome is not Outcome.UNKNOWN:
        return OutcomeUnknown(f"the job is known, and was not queued again: {error.text}")
    return error
