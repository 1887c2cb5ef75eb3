"""Settles deliveries.

The order is always: publish and confirm any retry or dead letter, update the store, then acknowledge the
message. A crash in between can duplicate a message but never lose one, and the store identifies duplicates.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from tq.cancelling import cancel_all
from tq.clock import Clock
from tq.dialling.selector import Rng, back_off_s
from tq.errors import BadRequest, BrokerUnavailable, OutcomeUnknown
from tq.integrations.rustq.engine import WorkerMetrics
from tq.integrations.rustq.handlers import Outcome, OutcomeKind
from tq.integrations.rustq.job import Job, JobStatus, cut, to_json
from tq.integrations.rustq.names import QueueNames, watch_ms
from tq.integrations.rustq.rabbitmq.consumer import REDELIVERED, ConsumerChannel, Delivery
from tq.integrations.rustq.rabbitmq.publisher import Message, Publisher
from tq.integrations.rustq.storage import End, JobStorage
from tq.telemetry.logs import get_logger

log = get_logger("rustq")

PUBLISH_SECONDS = 30.0
BATCH_MAX = 500
REASON, AT = "x-tq-reason", "x-tq-at"
"""Dead-letter headers: the reason, and the time in Unix milliseconds."""
REASON_CHARS_MAX = 1_000


class JobRun:
    """An unsettled job. `delivery` is its latest message, since an earlier one's channel may be closed."""

    __slots__ = ("delivery", "job", "result", "task")

    def __init__(self, job: Job, delivery: Delivery) -> None:
        self.job = job
        self.delivery = delivery
        self.result = b""
        self.task: asyncio.Task[None] | None = None


class Settler:
    """Records outcomes and acknowledges messages. To shut down, call `finish`, then `close`."""

    def __init__(
        self,
        *,
        names: QueueNames,
        storage: JobStorage,
        publisher: Publisher,
        worker_id: str,
        metrics: WorkerMetrics,
        clock: Clock,
        rng: Rng,
        on_settled: Callable[[JobRun], None],
    ) -> None:
        self._names = names
        self._storage = storage
        self._publisher = publisher
        self._worker_id = worker_id
        self._metrics = metrics
        self._clock = clock
        self._rng = rng
        self._on_settled = on_settled
        self._done: list[JobRun] = []
        self._has_done = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    def end(self, run: JobRun, outcome: Outcome) -> None:
        """Settle a finished attempt. Completions are batched."""
        if outcome.kind is OutcomeKind.DONE:
            run.result = outcome.result
            self._done.append(run)
            self._has_done.set()
        else:
            self._start(self._settle_unsuccessful(run, outcome))

    def dead_letter(self, delivery: Delivery, reason: str, job: Job | None = None) -> None:
        """Dead-letter a message without running it, and mark its job, if any, as Failed."""
        self._start(self._dead_letter(delivery, reason, job))

    def defer(self, delivery: Delivery, delay_ms: int) -> None:
        """Redeliver the message after a delay."""
        self._start(self._defer(delivery, delay_ms))

    def drop(self, delivery: Delivery) -> None:
        """Acknowledge a duplicate message."""
        self._metrics.duplicates += 1
        self._start(delivery.source.ack((delivery.tag,)))

    async def settle_done(self) -> None:
        """Write completions, batch after batch, until cancelled."""
        while True:
            await self._has_done.wait()
            batch, self._done = self._done[:BATCH_MAX], self._done[BATCH_MAX:]
            if not self._done:
                self._has_done.clear()
            await self._complete(batch)

    async def with_retries[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry with backoff until the call succeeds. Cancellation leaves the message unacknowledged."""
        failures = 0
        while True:
            try:
                return await call()
            except (BrokerUnavailable, OutcomeUnknown) as error:
                if not failures:
                    log.warning("waiting", f"retrying until the server recovers: {error.text}")
                await asyncio.sleep(back_off_s(failures, self._rng))
                failures += 1

    async def finish(self, seconds: float) -> None:
        """Wait up to `seconds` for settlements in flight."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=seconds)

    async def close(self) -> None:
        """Cancel pending settlements. RabbitMQ redelivers their messages."""
        await cancel_all(self._tasks)

    # ------------------------------------------------------------ outcomes

    async def _complete(self, batch: Sequence[JobRun]) -> None:
        if results := {run.job.id: run.result for run in batch if run.result}:
            await self.with_retries(lambda: self._storage.store_results(results))
        ends = [End(run.job.id, JobStatus.COMPLETED) for run in batch]
        written = await self.with_retries(lambda: self._storage.end_jobs(ends, self._worker_id))
        completed = sum(written)
        self._metrics.completed += completed
        self._metrics.duplicates += len(batch) - completed
        tags_by_source: dict[ConsumerChannel, list[int]] = {}
        for run in batch:
            tags_by_source.setdefault(run.delivery.source, []).append(run.delivery.tag)
            self._on_settled(run)
        for source, tags in tags_by_source.items():
            await source.ack(tags)

    async def _settle_unsuccessful(self, run: JobRun, outcome: Outcome) -> None:
        if outcome.kind is OutcomeKind.STOPPED:
            await self._requeue(run)
        elif outcome.kind is OutcomeKind.FAILED and run.job.can_retry:
            await self._retry(run, outcome.error)
        else:
            await self._dead_letter(run.delivery, outcome.error, run.job, run)

    async def _retry(self, run: JobRun, error: str) -> None:
        delay_ms = run.job.backoff.delay_ms(run.job.retry_count)
        job = run.job.failed_again(error, self._clock.now_ms() // 1000)
        body = to_json(job)
        queue = run.delivery.queue
        try:
            await self._publish(Message(queue, body, delay_ms))
        except BadRequest as refused:
            log.error("no_delay", f"publishing a retry without its delay: {refused.text}")
            try:
                await self._publish(Message(queue, body))
            except BadRequest:  # For example, the error text made it too large.
                await self._dead_letter(run.delivery, error, run.job, run)
                return
        end = End(job.id, JobStatus.PENDING, body, job.retry_count, self._names.main, watch_ms(delay_ms))
        await self._write(end)
        self._metrics.retried += 1
        await self._ack(run)

    async def _dead_letter(
        self, delivery: Delivery, reason: str, job: Job | None, run: JobRun | None = None
    ) -> None:
        now_ms = self._clock.now_ms()
        body = delivery.body
        if job is not None:
            body = to_json(job.failed_for_good(reason, now_ms // 1000))
        headers: dict[str, str | int] = {REASON: cut(reason)[:REASON_CHARS_MAX], AT: now_ms}
        try:
            await self._publish(Message(self._names.dead, body, headers=headers))
        except BadRequest:  # Too large with the error text; the original fitted.
            await self._publish(Message(self._names.dead, delivery.body, headers=headers))
        if job is not None:
            await self._write(End(job.id, JobStatus.FAILED, body))
        self._metrics.set_aside += 1
        # The error may quote the payload, so it is not logged.
        log.warning(
            "set_aside", f"dead-lettered to {self._names.dead!r}; see its {REASON} header", task_id=_id(job)
        )
        if run is not None:
            await self._ack(run)
        else:
            await delivery.source.ack((delivery.tag,))

    async def _requeue(self, run: JobRun) -> None:
        await self._write(End(run.job.id, JobStatus.PENDING))
        self._metrics.handed_back += 1
        self._on_settled(run)
        await run.delivery.source.requeue(run.delivery.tag)

    async def _defer(self, delivery: Delivery, delay_ms: int) -> None:
        headers: dict[str, str | int] = {REDELIVERED: 1} if delivery.is_redelivered else {}
        try:
            await self._publish(Message(delivery.queue, delivery.body, delay_ms, headers))
        except BadRequest as refused:
            log.error("no_delay", f"holding a message because its delay queue is unusable: {refused.text}")
            await asyncio.sleep(delay_ms / 1000)
            await delivery.source.requeue(delivery.tag)
        else:
            await delivery.source.ack((delivery.tag,))

    # ------------------------------------------------------------ internals

    async def _ack(self, run: JobRun) -> None:
        self._on_settled(run)
        await run.delivery.source.ack((run.delivery.tag,))

    async def _publish(self, message: Message) -> None:
        await self.with_retries(lambda: self._publisher.publish(message, PUBLISH_SECONDS))

    async def _write(self, end: End) -> None:
        await self.with_retries(lambda: self._storage.end_jobs((end,), self._worker_id))

    def _start(self, settling: Awaitable[None]) -> None:
        task = asyncio.ensure_future(settling)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _id(job: Job | None) -> str:
    return job.id if job is not None else ""
