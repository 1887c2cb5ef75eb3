"""State shared by the backend's components, and its event publishing."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field

from tq import json_views
from tq.broker.backend import Peer
from tq.broker.events import EventBus
from tq.broker.metrics.samples import TASK_BOUNDS_MS, Histogram, Labels
from tq.broker.sessions.registry import WorkerRegistry
from tq.broker.sessions.waiters import Waiters
from tq.broker.stackduck.backend.fallback_queue import FallbackQueue
from tq.broker.stackduck.backend.intervals import Intervals
from tq.broker.stackduck.backend.rate_limits import RateLimits
from tq.broker.stackduck.backend.sessions import Session, Sessions
from tq.broker.stackduck.model.names import QUEUE, task_type_of
from tq.broker.stackduck.model.stored import StoredJob
from tq.broker.stackduck.model.tasks import state_of, view_of
from tq.broker.stackduck.stores.assignments import Assignments
from tq.broker.stackduck.stores.optional_tables import OptionalTables
from tq.broker.stackduck.stores.postgres import PostgresRows
from tq.broker.stackduck.stores.postgres_queue import PostgresQueue
from tq.broker.stackduck.stores.queue_kinds import QueueKind
from tq.broker.stackduck.stores.redis_queue import RedisQueue
from tq.broker.stackduck.stores.row_leases import RowLeases
from tq.clock import Clock
from tq.messages import TaskEnded
from tq.model.ids import to_text
from tq.model.task import STATUS_OF_STATE
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")


@dataclass(slots=True)
class JobCounters:
    """Counters since startup.

    set_aside: unusable queue members.
    rounded: tasks whose priority was rounded to a tier or whose jitter was dropped.
    """

    came: Counter[tuple[str, str]] = field(default_factory=Counter)
    labels: Labels = field(default_factory=Labels)
    runs: dict[str, Histogram] = field(default_factory=dict)
    waits: Histogram = field(default_factory=lambda: Histogram(TASK_BOUNDS_MS))
    set_aside: int = 0
    rounded: int = 0
    swept: int = 0
    requeued: int = 0
    """The number of rows that were found in no queue and were requeued."""

    def run(self, job_type: str, ms: int) -> None:
        label = self.labels.of(task_type_of(job_type))
        found = self.runs.get(label)
        if found is None:
            found = self.runs[label] = Histogram(TASK_BOUNDS_MS)
        found.observe(ms)

    def count(self, status: str, job_type: str) -> None:
        self.came[status, self.labels.of(task_type_of(job_type))] += 1


@dataclass(slots=True)
class BackendContext:
    """The state that the components of the StackDuck backend share.

    `wake` triggers a dispatch round; `after_round` callbacks run once the next one has finished.
    """

    clock: Clock
    queue: RedisQueue | PostgresQueue
    rows: PostgresRows
    row_leases: RowLeases
    optional_tables: OptionalTables
    assignments: Assignments
    queue_kind: QueueKind
    limits: RateLimits
    registry: WorkerRegistry
    sessions: Sessions
    waiters: Waiters
    event_bus: EventBus
    fallback: FallbackQueue
    on_fatal: Callable[[BaseException], None]
    intervals: Intervals
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    counters: JobCounters = field(default_factory=JobCounters)
    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    after_round: list[Callable[[], None]] = field(default_factory=list)

    @property
    def redis(self) -> RedisQueue | None:
        """The queue if it is in Redis, which also holds a cache, pending writes and dead letters."""
        return self.queue if isinstance(self.queue, RedisQueue) else None

    @property
    def now_us(self) -> int:
        return self.clock.now_ms() * 1000

    @property
    def is_spilling(self) -> bool:
        """Whether jobs are waiting in memory because Redis is full."""
        return bool(self.fallback) and self.redis is not None and self.redis.is_full

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Start a background task. An exception in it stops the broker."""
        task = asyncio.get_running_loop().create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.on_fatal(error)

    def publish(self, jobs: Iterable[StoredJob], *, worker_id: str = "") -> None:
        """Publish a task_update event for each job that has subscribers."""
        now_ms = self.clock.now_ms()
        everything = self.event_bus.is_wanted(now_ms)
        watched = self.event_bus.watched
        wanted = [job for job in jobs if everything or job.job_id in watched]
        if wanted:
            self.event_bus.publish(now_ms, "task_update", [self._fields(job, worker_id) for job in wanted])

    def _fields(self, job: StoredJob, worker_id: str) -> dict[str, object]:
        return {
            "task_id": to_text(job.job_id),
            "task_type": task_type_of(job.job_type),
            "queue": QUEUE,
            "status": STATUS_OF_STATE[state_of(job, self.now_us)],
            "worker_id": worker_id or None,
            "attempt": job.retries + 1,
            "error": job.error_message or None,
        }

    def notify_finished(self, job: StoredJob, result: bytes | None, *, but: Peer | None = None) -> None:
        """Notify those who wait for a finished job, except the peer `but`."""
        if not self.waiters.is_awaited(job.job_id):
            return
        peers, tells = self.waiters.take(job.job_id)
        if peers:
            size = -1 if result is None else len(result)
            view = view_of(job, self.now_us)._replace(payload=None, result=result, result_bytes=size)
            for peer in peers:
                if peer is not but:
                    peer.push(TaskEnded((view,)))
        for tell in tells:
            tell()

    def publish_worker(self, session: Session, change: str) -> None:
        registration = session.registration
        _log.info(
            "worker",
            f"worker {registration.worker_id} {change}",
            worker_id=registration.worker_id,
            change=change,
        )
        now_ms = self.clock.now_ms()
        if not self.event_bus.is_wanted(now_ms):
            return
        fields = {
            "worker_id": registration.worker_id,
            "session_id": to_text(registration.session_id),
            "change": change,
            "status": "active" if self.registry.is_connected(registration.session_id) else "disconnected",
            "capacity": session.capacity,
            "host": registration.host,
            "pid": registration.pid,
        }
        self.event_bus.publish(now_ms, "worker_update", (fields,))


def format_time(ms: int) -> str:
    """Format a timestamp for a Redis entry."""
    return json_views.iso_timestamp(ms) or ""
