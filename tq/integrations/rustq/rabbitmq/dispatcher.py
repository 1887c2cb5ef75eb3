"""Starts jobs in priority order as slots become free, claiming each in the store first."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

from tq.integrations.rustq.engine import WorkerMetrics
from tq.integrations.rustq.job import BadJob, Job, from_json, id_of
from tq.integrations.rustq.names import QueueNames
from tq.integrations.rustq.rabbitmq.acks import JobRun, Settler
from tq.integrations.rustq.rabbitmq.consumer import Delivery
from tq.integrations.rustq.storage import Claim, JobStorage, Verdict

LEVELS = 3
BUSY_MS = 2_000
"""Delay before rechecking a message whose job is running on another worker."""
SOON_MS = 50
AWAITED_SECONDS = 0.05
"""How long a slot is kept for a higher-priority message before checking whether another worker took it."""

REASONS = {
    Verdict.POISONED: "a worker died while running it for the third time",
    Verdict.BROKEN: "its keys in the store hold invalid data",
}


class JobDispatcher:
    """Buffers a worker's deliveries until a slot is free, since each priority queue has its own prefetch."""

    def __init__(
        self,
        *,
        names: QueueNames,
        storage: JobStorage,
        settler: Settler,
        running: dict[str, JobRun],
        start: Callable[[JobRun], None],
        worker_id: str,
        metrics: WorkerMetrics,
    ) -> None:
        """Prepare to dispatch. `running` holds the worker's unsettled attempts by job id."""
        self._names = names
        self._storage = storage
        self._settler = settler
        self._running = running
        self._start = start
        self._worker_id = worker_id
        self._metrics = metrics
        self._buffers: tuple[deque[Delivery], ...] = tuple(deque() for _ in range(LEVELS))
        self._wake = asyncio.Event()
        self._is_claiming = False
        self._claim_done = asyncio.Event()
        self._is_closed = False

    def receive(self, delivery: Delivery) -> None:
        self._buffers[delivery.level].append(delivery)
        if not self._is_closed:
            self._wake.set()

    def prefetched(self) -> set[str]:
        """The ids of the buffered jobs."""
        return {id_of(each.body) for level in self._buffers for each in level if each.source.is_alive} - {""}

    def wake(self) -> None:
        """Look for a job to start, because a slot is free."""
        if not self._is_closed:
            self._wake.set()

    def close(self) -> None:
        """Stop starting jobs."""
        self._is_closed = True
        self._wake.clear()

    async def begin_jobs(self) -> None:
        """Fill free slots until cancelled."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            while batch := await self._next():
                self._is_claiming = True
                await self._begin(batch)
                self._is_claiming = False
                self._claim_done.set()

    async def requeue(self, within_s: float) -> None:
        """Requeue buffered messages.

        First waits up to `within_s` for a claim in flight. The store may already show those jobs as running
        here, and their next worker would count a crash.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while self._is_claiming:
                    self._claim_done.clear()
                    await self._claim_done.wait()
        for level in self._buffers:
            while level:
                delivery = level.popleft()
                self._metrics.handed_back += 1
                await delivery.source.requeue(delivery.tag)

    @property
    def _free(self) -> int:
        return self._metrics.max_concurrency - self._metrics.active_tasks

    async def _next(self) -> list[Delivery]:
        """Take deliveries for the free slots from the highest level that has any, here or in RabbitMQ.

        A level's next message arrives only after an acknowledgement, so an empty buffer is no proof.
        """
        while self._free > 0 and not self._is_closed and (level := self._highest()) is not None:
            buffer = self._buffers[level]
            source = buffer[0].source
            self._wake.clear()
            for queue in self._names.by_priority[:level]:
                if await source.has_waiting(queue, self._metrics.max_concurrency):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(AWAITED_SECONDS):
                            await self._wake.wait()
                    break
            else:
                if self._free > 0 and not self._is_closed and self._highest() == level:
                    return [buffer.popleft() for _ in range(min(self._free, len(buffer)))]
        return []

    def _highest(self) -> int | None:
        for level, buffer in enumerate(self._buffers):
            while buffer and not buffer[0].source.is_alive:  # RabbitMQ has already requeued it.
                buffer.popleft()
            if buffer:
                return level
        return None

    async def _begin(self, batch: Sequence[Delivery]) -> None:
        claimed: dict[str, tuple[Claim, Delivery]] = {}
        for delivery in batch:
            job = self._admit(delivery)
            if job is None:
                continue
            if job.id in claimed:
                self._settler.defer(delivery, BUSY_MS)  # A duplicate within the batch.
            else:
                claimed[job.id] = (
                    Claim(job, delivery.body, delivery.is_redelivered, self._names.main),
                    delivery,
                )
        if not claimed:
            return
        claims = [claim for claim, _ in claimed.values()]
        verdicts = await self._settler.with_retries(lambda: self._storage.begin_jobs(claims, self._worker_id))
        for (claim, delivery), verdict in zip(claimed.values(), verdicts, strict=True):
            self._apply_verdict(claim.job, delivery, verdict)

    def _admit(self, delivery: Delivery) -> Job | None:
        """Return the job if it should be claimed; otherwise settle the message and return None."""
        try:
            job = from_json(delivery.body)
        except BadJob as error:
            self._settler.dead_letter(delivery, f"Deserialization error: {error}")
            return None
        run = self._running.get(job.id)
        if run is None:
            return job
        if job.retry_count > run.job.retry_count:
            # The retry arrived before the previous attempt was recorded.
            self._settler.defer(delivery, SOON_MS)
        elif job.retry_count < run.job.retry_count:
            self._settler.drop(delivery)
        else:
            # Redelivered after a lost channel while still running here. Acknowledge the new message later.
            before, run.delivery = run.delivery, delivery
            self._settler.drop(before)
        return None

    def _apply_verdict(self, job: Job, delivery: Delivery, verdict: Verdict) -> None:
        if verdict is Verdict.RUN:
            self._start(JobRun(job, delivery))
        elif verdict is Verdict.BUSY:
            self._settler.defer(delivery, BUSY_MS)
        elif verdict in REASONS:
            self._settler.dead_letter(delivery, REASONS[verdict], job)
        else:
            self._settler.drop(delivery)
