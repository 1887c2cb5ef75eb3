"""Republishes, from the store, the jobs whose message RabbitMQ has lost.

A job is a suspect after a loss (see `losses`), or when it is overdue: RabbitMQ forwards messages from a delay
queue without confirmation. Rust workers run duplicates, so a suspect is republished only if two checks,
CONFIRM_MS apart, find its message in none of these places:

- In its queue. The check reads the queue without acknowledging.
- With a tq worker. Workers record in the store which jobs they have prefetched or are running.
- With a Rust worker. That is inferred; see `Recovery._not_with_rust`.

Running a job cannot be undone, so recovery acts only on a known loss, and otherwise leaves the job Pending.
An overdue job is looked for only while its queue is empty, since a quorum queue drops a message that is read
too often. `_is_lost_by_restart` has the limits after a restart.

One worker checks at a time.
"""

from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tq.clock import Clock
from tq.errors import BadRequest, BrokerUnavailable, OutcomeUnknown
from tq.integrations.rustq.job import BadJob, Job, JobStatus, due_ms, from_json, id_of
from tq.integrations.rustq.names import QueueNames
from tq.integrations.rustq.rabbitmq.connection import AmqpConnection, Counts, LoginRefused
from tq.integrations.rustq.rabbitmq.consumer import REDELIVERED
from tq.integrations.rustq.rabbitmq.losses import Loss, LossDetector
from tq.integrations.rustq.rabbitmq.publisher import Message, Publisher
from tq.integrations.rustq.storage import JobStorage, Trace
from tq.telemetry.logs import get_logger

log = get_logger("rustq")

PUBLISH_SECONDS = 30.0
REQUEUE_BATCH_MAX = 500
"""Jobs read and republished per batch."""
CONFIRM_MS = 3_000
"""How long a job's message must stay missing to count as lost.

In this time a producer can publish a job that it has stored, and a worker record a prefetch.
"""
RECHECK_MS = 10_000
"""Interval between reports of the same overdue job."""
OVERDUE_MAX = 200
"""Overdue jobs taken per check."""
OVERDUE_SUSPECTS_MAX = 10_000
ABANDONED_MS = 7 * 24 * 3_600_000
"""How long a job from a Rust producer must have been due to count as purged or lost earlier."""
LEFT_NAMED_MAX = 10
HELD_MS = 2_000_000
"""How long a Rust worker may hold a job: just over RabbitMQ's 30-minute acknowledgement timeout."""
STALLED_MS = 30_000
"""How long a disconnected Rust worker may start no job before it counts as dead."""

COPY = {REDELIVERED: 1}
"""The header that marks a republished message as a possible duplicate.

Without it, a message for a Failed job would run, as a requeued dead letter does.
"""
_LEFT_PENDING = (
    "RabbitMQ has restarted; jobs that Rust added after this worker was disconnected, or that have been due "
    "for over seven days, are not republished; to run those that stay Pending, let Rust's jobs of other "
    "types finish, and then delete the queue while a Python worker is connected"
)


class _Unfinished(NamedTuple):
    """What the store says about a Pending or Processing job, without its payload.

    Attributes:
        owner: The job's rustq queue, or an empty string if unknown.
        queue: The priority queue of its message.
        is_persistent: Whether tq, rather than rustq, published the current attempt.
        created_ms: Rounded down to a second.
        arrival_ms: When the message should have reached `queue`.
    """

    id: str
    job_type: str
    status: JobStatus
    owner: str
    queue: str
    retry_count: int
    is_persistent: bool
    created_ms: int
    published_ms: int
    arrival_ms: int
    is_held: bool

    @property
    def attempt(self) -> tuple[int, int]:
        return self.retry_count, self.published_ms


@dataclass(slots=True)
class _Suspect:
    """A job whose message RabbitMQ may have lost.

    Times are monotonic. `missing_ms` is set while consecutive checks find no message.
    """

    job: _Unfinished
    since_ms: int
    is_overdue: bool
    missing_ms: int | None = None


class Recovery:
    """Recovers one queue for one worker."""

    def __init__(
        self,
        *,
        names: QueueNames,
        storage: JobStorage,
        publisher: Publisher,
        link: AmqpConnection,
        losses: LossDetector,
        held: Callable[[], Collection[str]],
        clock: Clock,
    ) -> None:
        """Prepare to recover.

        `held` returns the ids of the jobs that this worker has prefetched or is running.
        """
        self._names = names
        self._storage = storage
        self._publisher = publisher
        self._link = link
        self._losses = losses
        self._held = held
        self._clock = clock
        self._loss: Loss | None = None
        self._is_scanned = False
        self._suspects: dict[str, _Suspect] = {}
        self._running_in_rust: set[str] = set()
        self._rust_progress_ms = 0

    async def check(self) -> None:
        """Advance recovery by one step. A failed step is repeated by the next call. Not reentrant."""
        try:
            has_news = await self._losses.has_news()
            await self._renew()
            await self._suspect_overdue()
            if has_news or self._loss or self._suspects:
                async with self._link.lock(self._names.lock) as is_owned:
                    if is_owned:
                        await self._check()
        except (BrokerUnavailable, OutcomeUnknown, BadRequest) as error:
            if self._loss is not None or isinstance(error, BadRequest):  # The worker logs outages.
                log.error("not_requeued", f"cannot recover lost jobs yet: {error.text}")

    async def _check(self) -> None:
        if (loss := await self._losses.take()) is not None:
            self._loss = loss.joined(self._loss)
            self._is_scanned = False
        if self._loss is not None and not self._is_scanned:
            await self._suspect_lost(self._loss)
            self._is_scanned = True
        elif self._loss is not None and not self._loss.is_deletion and await self._losses.has_canary():
            self._loss = None  # Another worker has completed it.
            self._suspects = {job_id: each for job_id, each in self._suspects.items() if each.is_overdue}
        await self._republish(await self._confirm_missing())
        if self._loss is not None and all(each.is_overdue for each in self._suspects.values()):
            await self._losses.recovered(self._loss)
            self._loss = None

    async def _renew(self) -> None:
        if self._loss is not None:
            await self._losses.renew(self._loss)

    # ------------------------------------------------------------ finding suspects

    async def _suspect_lost(self, loss: Loss) -> None:
        ready_before = await self._ready(self._names.by_priority)
        expected: Counter[str] = Counter()
        found: dict[str, _Unfinished] = {}
        left: list[str] = []
        async for job in self._scan(JobStatus.PENDING, JobStatus.PROCESSING):
            if job.is_persistent and job.arrival_ms > max(job.published_ms, self._clock.now_ms()):
                continue  # It is in a delay queue, and is reported if it becomes overdue.
            expected[job.queue] += 1
            if (job.owner or job.job_type in loss.job_types) and (loss.is_deletion or not job.is_persistent):
                if loss.is_deletion or _is_lost_by_restart(job, loss, self._clock.now_ms()):
                    found[job.id] = job
                elif not job.is_held:
                    left.append(job.id)
        ready = await self._ready(self._names.by_priority)
        if left:
            log.warning("left_pending", _LEFT_PENDING, jobs=len(left), task_ids=left[:LEFT_NAMED_MAX])
        now_ms = self._rust_progress_ms = self._clock.monotonic_ms()
        for job in found.values():
            # A first worker need not read a queue that has a message for every job.
            if loss.job_types or min(ready_before[job.queue], ready[job.queue]) < expected[job.queue]:
                self._suspects[job.id] = _Suspect(job, now_ms, is_overdue=False)

    async def _suspect_overdue(self) -> None:
        if sum(each.is_overdue for each in self._suspects.values()) >= OVERDUE_SUSPECTS_MAX:
            return
        ids = await self._storage.take_overdue(self._names.main, RECHECK_MS, OVERDUE_MAX)
        jobs = [job for job, _ in await self._read([each for each in ids if each not in self._suspects])]
        ready = await self._ready({job.queue for job in jobs})
        now_ms = self._clock.monotonic_ms()
        for job in jobs:
            if not ready[job.queue]:
                self._suspects[job.id] = _Suspect(job, now_ms, is_overdue=True)

    # ------------------------------------------------------------ looking for their messages

    async def _confirm_missing(self) -> list[str]:
        """Return the jobs suspected of loss that have no message, and stop watching those that have one."""
        unheld = await self._refresh()
        missing: set[str] = set()
        for queue in self._names.by_priority:
            suspects = [each for each in unheld if each.job.queue == queue]
            if any(each.is_overdue for each in suspects) and (await self._counts(queue)).ready:
                suspects = [each for each in suspects if not each.is_overdue]
            if suspects and queue == self._names.main:
                suspects = await self._not_with_rust(suspects)
            missing |= await self._not_in_queue(queue, {each.job.id for each in suspects})
        now_ms = self._clock.monotonic_ms()
        confirmed = []
        for job_id, suspect in self._suspects.items():
            if job_id not in missing:
                suspect.missing_ms = None
            elif suspect.missing_ms is None:
                suspect.missing_ms = now_ms
            elif now_ms - suspect.missing_ms >= CONFIRM_MS:
                confirmed.append(job_id)
        return confirmed

    async def _refresh(self) -> list[_Suspect]:
        """Stop watching the jobs that ended or were published again.

        Returns the remaining ones that are due and that no tq worker holds.
        """
        current = {job.id: job for ids in _batches(self._suspects) for job, _ in await self._read(ids)}
        has_rust_progress = False
        for job_id, suspect in list(self._suspects.items()):
            before, job = suspect.job, current.get(job_id)
            is_retried = job is not None and job.attempt != before.attempt
            # A retry by rustq stays a suspect, because a disconnected Rust worker cannot publish it.
            if job is None or (is_retried and (job.is_persistent or suspect.is_overdue)):
                del self._suspects[job_id]
            else:
                suspect.job = job
            if job is None or (is_retried and not job.is_persistent) or job.status is not before.status:
                suspect.missing_ms = None
                if before.queue == self._names.main and not (before.is_held or suspect.is_overdue):
                    has_rust_progress = True
        if has_rust_progress:  # Short jobs are rarely seen while they run.
            self._rust_progress_ms = self._clock.monotonic_ms()
            for suspect in self._suspects.values():
                if suspect.job.queue == self._names.main and not suspect.is_overdue:
                    suspect.missing_ms = None
        now_ms = self._clock.now_ms()
        return [
            each
            for each in self._suspects.values()
            if not each.job.is_held and (each.is_overdue or each.job.arrival_ms <= now_ms)
        ]

    async def _not_with_rust(self, suspects: Sequence[_Suspect]) -> list[_Suspect]:
        """Return the jobs suspected of loss that no Rust worker can have prefetched.

        A Rust worker prefetches without limit, in order, and goes on with those jobs even after it has lost
        its connection or its queue. AMQP does not report them. So a suspect waits, for at most HELD_MS:

        - while a Rust worker is connected, if the message may have survived the loss;
        - while a job that is not newer than the suspects is Processing without a tq worker. If that job's
          message is known to be gone or no Rust worker is connected, its worker may be dead, and this ends
          after STALLED_MS without progress.
        """
        loss = self._loss or Loss()
        is_connected = await self._has_rust_consumers()
        # New jobs keep becoming overdue, and must not delay the recovery from a loss.
        lost = [each for each in suspects if not each.is_overdue]
        newest_ms = max(each.job.arrival_ms for each in lost or suspects)
        running = [
            job
            async for job in self._scan(JobStatus.PROCESSING)
            if not job.is_held and job.queue == self._names.main and job.arrival_ms <= newest_ms + CONFIRM_MS
        ]
        now_ms = self._clock.monotonic_ms()
        ids = {job.id for job in running}
        if ids - self._running_in_rust:
            self._rust_progress_ms = now_ms
        self._running_in_rust = ids
        is_working = bool(running) and (
            now_ms - self._rust_progress_ms < STALLED_MS
            or (is_connected and not all(_is_gone(job, loss) for job in running))
        )

        def may_be_held(job: _Unfinished) -> bool:
            # A worker that started after a restart does not know its time, and relies on the second rule.
            is_undated = loss.is_restart and not loss.restarted_ms and not job.is_persistent
            return is_working or (is_connected and not is_undated and not _is_gone(job, loss))

        return [each for each in suspects if now_ms - each.since_ms > HELD_MS or not may_be_held(each.job)]

    async def _has_rust_consumers(self) -> bool:
        """Whether Rust workers are connected.

        Rust workers consume only the main queue, so they show as extra consumers there.

        The low queue is counted before and after it, since a tq worker may start or stop meanwhile.
        """
        low, main = self._names.low, self._names.main
        before, consumers, after = [(await self._counts(queue)).consumers for queue in (low, main, low)]
        return consumers > min(before, after)

    async def _not_in_queue(self, queue: str, ids: set[str]) -> set[str]:
        missing = set(ids)

        def is_last(body: bytes) -> bool:
            missing.discard(id_of(body))
            return not missing

        if missing:
            await self._link.browse(queue, is_last)
            await self._dismiss(ids - missing)
        return missing

    async def _dismiss(self, ids: Collection[str]) -> None:
        """Stop watching jobs whose message is past its delay queue."""
        overdue = [job_id for job_id in ids if self._suspects.pop(job_id).is_overdue]
        if overdue:
            await self._storage.forget_overdue(self._names.main, overdue)

    # ------------------------------------------------------------ republishing

    async def _republish(self, ids: Sequence[str]) -> None:
        published = 0
        try:
            for batch in _batches(ids):
                await self._renew()
                found = [
                    each for each in await self._read(batch) if each[0] == self._suspects[each[0].id].job
                ]
                # The worker of another queue may be recovering the same job, if its queue is unknown.
                taken = set(await self._storage.hold_jobs([job.id for job, _ in found]))
                published += await self._publish([each for each in found if each[0].id in taken])
        finally:
            if published:
                log.warning("requeued", "republished jobs whose messages RabbitMQ had lost", jobs=published)

    async def _publish(self, jobs: list[tuple[_Unfinished, bytes]]) -> int:
        """Return the number published. A message that RabbitMQ rejects permanently is skipped."""
        if not jobs:
            return 0
        # An oversized message closes the channel, which would duplicate those sent before it.
        jobs.sort(key=lambda each: -len(each[1]))
        messages = [Message(job.queue, document, headers=COPY) for job, document in jobs]
        ends = await self._publisher.publish_all(messages, PUBLISH_SECONDS)
        published: dict[str, int] = {}
        failure: BaseException | None = None
        for (job, _), end in zip(jobs, ends, strict=True):
            if end is None:
                published[job.id] = job.retry_count
            elif isinstance(end, BadRequest) and not isinstance(end, LoginRefused):
                log.error("not_requeued", f"cannot republish a lost job: {end.text}", task_id=job.id)
                await self._dismiss([job.id])
            else:
                failure = end
        await self._dismiss(published)
        await self._storage.note_published(self._names.main, published)
        if failure is not None:
            raise failure
        return len(published)

    # ------------------------------------------------------------ reading

    async def _counts(self, queue: str) -> Counts:
        return await self._link.counts(queue) or Counts(0, 0)

    async def _ready(self, queues: Collection[str]) -> dict[str, int]:
        return {queue: (await self._counts(queue)).ready for queue in queues}

    async def _scan(self, *statuses: JobStatus) -> AsyncIterator[_Unfinished]:
        for status in statuses:
            async for ids in self._storage.ids(status):
                for batch in _batches(ids):
                    await self._renew()
                    for job, _ in await self._read(batch):
                        if job.status is status:  # The sets can contain stale ids.
                            yield job

    async def _read(self, ids: Sequence[str]) -> list[tuple[_Unfinished, bytes]]:
        """Return the valid, unfinished jobs that may belong to this queue, with their documents."""
        if not ids:
            return []
        held = self._held()
        traces = await self._storage.get_traces(ids)
        found = []
        for job_id, (document, status) in zip(ids, await self._storage.get_documents(ids), strict=True):
            if document is None or status not in (JobStatus.PENDING, JobStatus.PROCESSING):
                continue
            try:
                job = from_json(document)._replace(status=status)
            except BadJob:
                continue
            unfinished = self._describe(job, traces.get(job_id, Trace()), is_held_here=job_id in held)
            if job.id == job_id and unfinished.owner in ("", self._names.main):
                found.append((unfinished, document))
        return found

    def _describe(self, job: Job, trace: Trace, *, is_held_here: bool) -> _Unfinished:
        is_traced = trace.retry_count == job.retry_count
        published_ms = trace.published_ms if is_traced else job.updated_at * 1000
        rounding_ms = (due_ms(job) - published_ms) // 100  # Delays are rounded up by at most 1 %.
        return _Unfinished(
            id=job.id,
            job_type=job.job_type,
            status=job.status,
            owner=job.additions.queue or trace.queue,
            queue=self._names.for_priority(job.additions.priority),
            retry_count=job.retry_count,
            is_persistent=is_traced or bool(job.additions.queue),  # rustq drops the `tq` key.
            created_ms=job.created_at * 1000,
            published_ms=published_ms,
            arrival_ms=max(published_ms, due_ms(job) + rounding_ms),
            is_held=is_held_here or trace.is_held,
        )


def _is_lost_by_restart(job: _Unfinished, loss: Loss, now_ms: int) -> bool:
    """Whether a job whose transient message is missing had one in this queue when RabbitMQ restarted.

    rustq keeps a Pending document for ever, even if publishing fails, and does not record the queue.
    """
    if job.owner:
        return True
    is_added_later = 0 < loss.restarted_ms < job.created_ms
    return not is_added_later and now_ms - job.arrival_ms <= ABANDONED_MS


def _is_gone(job: _Unfinished, loss: Loss) -> bool:
    """Whether the loss destroyed the job's message, so that no consumer connected since can have it."""
    return job.arrival_ms <= loss.emptied_ms or (
        not job.is_persistent and job.published_ms <= loss.restarted_ms
    )


def _batches(ids: Collection[str]) -> list[list[str]]:
    listed = list(ids)
    return [listed[first : first + REQUEUE_BATCH_MAX] for first in range(0, len(listed), REQUEUE_BATCH_MAX)]
