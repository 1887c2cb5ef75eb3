"""The `Backend` on StackDuck's stores.

PostgreSQL is the source of truth, and Redis is the queue. During a Redis outage, and in a deployment without
Redis, PostgreSQL is the queue too. Brokers share jobs, and each has its own workers.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from tq.broker.backend import Capabilities, Peer, ReplyCallback
from tq.broker.events import EventBus
from tq.broker.filters import converting_filters
from tq.broker.lifecycle import EXIT_CONFIGURATION, CannotStart
from tq.broker.metrics.samples import DISK_BOUNDS_NS, BackendSamples, Histogram, LogSamples, StoreSamples
from tq.broker.sessions.registry import WorkerRegistry
from tq.broker.sessions.stall_detector import StallDetector
from tq.broker.sessions.waiters import Waiters
from tq.broker.stackduck.backend.admin import NO_FROM_STEP, NO_RESTART, AdminHandlers
from tq.broker.stackduck.backend.context import BackendContext, JobCounters
from tq.broker.stackduck.backend.dispatcher import JobDispatcher
from tq.broker.stackduck.backend.fallback_queue import FallbackQueue
from tq.broker.stackduck.backend.intervals import Intervals
from tq.broker.stackduck.backend.queries import Queries
from tq.broker.stackduck.backend.rate_limits import RateLimits
from tq.broker.stackduck.backend.recovery.monitor import Monitor
from tq.broker.stackduck.backend.recovery.reaper import Reaper
from tq.broker.stackduck.backend.sessions import Sessions
from tq.broker.stackduck.backend.settle import Settler
from tq.broker.stackduck.backend.submit import Submitter
from tq.broker.stackduck.backend.table_fallback import TableFallback
from tq.broker.stackduck.backend.task_control import TaskControl
from tq.broker.stackduck.backend.worker_handlers import WorkerHandlers
from tq.broker.stackduck.model.names import QUEUE
from tq.broker.stackduck.stores.assignments import ASSIGNMENTS, Assignments
from tq.broker.stackduck.stores.availability import StoreStatus, StoreUnavailable
from tq.broker.stackduck.stores.optional_tables import OptionalTables
from tq.broker.stackduck.stores.postgres import PostgresRows
from tq.broker.stackduck.stores.postgres_queue import PostgresQueue
from tq.broker.stackduck.stores.queue_kinds import QUEUE_KINDS, QueueKind
from tq.broker.stackduck.stores.rates import LIMITS
from tq.broker.stackduck.stores.redis_queue import RedisQueue
from tq.broker.stackduck.stores.row_leases import RowLeases
from tq.broker.stackduck.stores.schema import UnusableSchema
from tq.clock import Clock
from tq.errors import Unsupported
from tq.messages import (
    AddNode,
    Backup,
    Cancel,
    CancelMany,
    Claim,
    Cluster,
    CountTasks,
    Deregister,
    Done,
    DrainWorker,
    Extend,
    ForgetMany,
    GetCluster,
    GetHealth,
    GetStats,
    GetTask,
    GroupDeadLetters,
    Health,
    Heartbeat,
    Import,
    ListFailures,
    ListLimits,
    ListQueues,
    ListTasks,
    ListWorkers,
    Member,
    Ping,
    Purge,
    Register,
    RemoveNode,
    Request,
    Retry,
    RetryMany,
    SetCapacity,
    SetLimit,
    Settle,
    Submit,
    TransferLeadership,
    Watch,
)
from tq.model.ids import to_text
from tq.model.task import STATUS_OF_STATE, TaskSpec
from tq.version import VERSION

SWEEP_SECONDS = 0.5
CAPABILITIES = Capabilities(
    dependencies=False,
    unique_keys=False,
    pause=False,
    backup=False,
    expiry=False,
    ends_by_id=True,
    priorities=False,
    jitter=False,
)
_NO_CLUSTER = "brokers share them without forming a cluster"
_UNSUPPORTED_HINTS: dict[type[Request], str] = {
    Backup: "use the backup tools of PostgreSQL and Redis",
    AddNode: _NO_CLUSTER,
    RemoveNode: _NO_CLUSTER,
    TransferLeadership: _NO_CLUSTER,
    Import: "insert the rows with PostgreSQL's own tools",
    GroupDeadLetters: "list tasks with status dead_letter",
}


class Settings(NamedTuple):
    """The settings of a broker that runs on StackDuck's stores.

    `grace_ms` is how long a disconnected worker keeps its leases.
    """

    redis_url: str | None
    database_url: str
    node_id: str = "node1"
    grace_ms: int = 5_000
    intervals: Intervals = Intervals()


class NoLog:
    """Empty log metrics, since this backend has no replicated log."""

    def measures(self) -> LogSamples:
        return LogSamples(0, True, 0, {}, Histogram(DISK_BOUNDS_NS))


class StackDuckBackend:
    """A `Backend` on StackDuck's Redis and PostgreSQL."""

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        event_bus: EventBus,
        on_fatal: Callable[[BaseException], None],
        *,
        new_id: Callable[[], bytes],
    ) -> None:
        """Prepare the backend. `new_id` generates this broker's name among those that share the stores."""
        self.log = NoLog()
        self._row_store = StoreStatus("PostgreSQL", clock)
        rows = PostgresRows(
            settings.database_url, self._row_store, on_fatal, clock, is_queue=settings.redis_url is None
        )
        alive_ms = settings.intervals.alive_ms
        registry = WorkerRegistry(clock, grace_ms=settings.grace_ms)
        name = to_text(new_id())
        queue = _queue_of(settings, rows, clock, broker=name)
        redis = queue if isinstance(queue, RedisQueue) else None
        wanted = (QUEUE_KINDS, ASSIGNMENTS) if redis is None else (QUEUE_KINDS, ASSIGNMENTS, LIMITS)
        optional_tables = OptionalTables(settings.database_url, self._row_store, wanted)
        assignments = Assignments(optional_tables)
        self._context = context = BackendContext(
            clock=clock,
            queue=queue,
            rows=rows,
            row_leases=RowLeases(settings.database_url, self._row_store, alive_ms=alive_ms),
            optional_tables=optional_tables,
            assignments=assignments,
            queue_kind=QueueKind(optional_tables, name, uses_redis=redis is not None, alive_ms=alive_ms),
            limits=RateLimits(redis, rows, optional_tables, clock),
            registry=registry,
            sessions=Sessions(registry, assignments),
            waiters=Waiters(),
            event_bus=event_bus,
            fallback=FallbackQueue(),
            on_fatal=on_fatal,
            intervals=settings.intervals,
        )
        table = TableFallback(context)
        self._settler = Settler(context, table)
        self._submitter = Submitter(context)
        self._control = TaskControl(context, self._settler, self._submitter)
        self._workers = WorkerHandlers(
            context, self._settler, self._control, table, grace_ms=settings.grace_ms
        )
        self._dispatcher = JobDispatcher(context, self._settler, table)
        self._queries = Queries(context, self._control)
        self._admin = AdminHandlers(context, self._control)
        self._reaper = Reaper(context, self._settler, self._submitter)
        self._monitor = Monitor(
            context,
            self._settler,
            self._submitter,
            self._reaper,
            table,
            poll_finished=self._queries.poll_finished,
            end_overdue=self._end_overdue,
            let_go=self._workers.let_go,
        )
        self._node_id = settings.node_id
        self._handlers = converting_filters(self._table())
        self._dispatch_task: asyncio.Task[None] | None = None
        self._stall_detector = StallDetector(asyncio.get_running_loop(), registry, clock.now_ms)
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._is_stopped = False

    def _table(self) -> dict[type[Request], Callable[[Peer, Any, ReplyCallback], None]]:
        """Return the handler of each supported request."""
        workers, queries, admin, control = (
            self._workers,
            self._queries,
            self._admin,
            self._control,
        )
        limits = self._context.limits
        reply_with, change_with = queries.on_reply, partial(queries.on_reply, changes=True)
        return {
            Submit: self._submitter.submit,
            Settle: workers.settle,
            GetTask: queries.get,
            Watch: queries.watch,
            Cancel: lambda _, request, on_reply: change_with(
                control.cancel(request.task_id, request.force), on_reply
            ),
            Retry: lambda _, request, on_reply: (
                on_reply(Unsupported(NO_RESTART if request.restart else NO_FROM_STEP))
                if request.restart or request.from_step
                else change_with(control.retry(request.task_id, request.max_retries), on_reply)
            ),
            ListTasks: queries.page,
            CountTasks: lambda _, request, on_reply: reply_with(admin.count(request), on_reply),
            Purge: lambda _, request, on_reply: change_with(admin.purge(request), on_reply),
            GetCluster: lambda _, request, on_reply: on_reply(self._cluster()),
            GetHealth: lambda _, request, on_reply: on_reply(self._health()),
            Register: workers.register,
            Heartbeat: workers.heartbeat,
            SetCapacity: workers.set_capacity,
            Claim: workers.claim,
            Extend: workers.extend,
            Deregister: workers.deregister,
            DrainWorker: workers.drain,
            Ping: lambda _, request, on_reply: on_reply(Done()),
            GetStats: lambda _, request, on_reply: reply_with(admin.stats(), on_reply),
            ListWorkers: lambda _, request, on_reply: on_reply(admin.workers()),
            ListQueues: lambda _, request, on_reply: reply_with(admin.queues(request.after), on_reply),
            ListFailures: lambda _, request, on_reply: reply_with(admin.failures(request), on_reply),
            ListLimits: lambda _, request, on_reply: reply_with(limits.list(request), on_reply),
            SetLimit: lambda _, request, on_reply: change_with(limits.set(request), on_reply),
            CancelMany: lambda _, request, on_reply: change_with(admin.cancel_many(request), on_reply),
            RetryMany: lambda _, request, on_reply: change_with(admin.retry_many(request), on_reply),
            ForgetMany: lambda _, request, on_reply: change_with(admin.forget_many(request), on_reply),
        }

    # ------------------------------------------------------------ Backend interface

    @property
    def capabilities(self) -> Capabilities:
        return CAPABILITIES

    @property
    def depth(self) -> int:
        return self._monitor.depth + len(self._context.fallback) + self._submitter.in_flight

    def count_new(self, tasks: Sequence[TaskSpec]) -> int:
        """Assume that all tasks are new: this call is synchronous and cannot query PostgreSQL."""
        return len(tasks)

    async def start(self) -> None:
        """Probe the stores and start, even if they are down.

        Raises CannotStart for an unusable schema, or if the running brokers differ in their use of Redis.
        """
        try:
            await self._monitor.probe()
        except UnusableSchema as error:
            raise CannotStart(f"cannot use the PostgreSQL database: {error}", EXIT_CONFIGURATION) from error
        self._monitor.begin()
        self._dispatch_task = self._context.spawn(self._dispatcher.run())
        self._stall_detector.reset()
        self._sweep()

    def handle(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        self._handlers.get(type(request), _refuse)(peer, request, on_reply)

    def disconnected(self, peer: Peer) -> None:
        self._workers.disconnected(peer)
        self._context.waiters.release(peer)
        self._queries.end_waits_of(peer)

    async def stop(self) -> None:
        if self._is_stopped:
            return
        self._is_stopped = True
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._dispatcher.stop()
        self._queries.end_waits()
        self._workers.end_claims()
        if self._dispatch_task is not None:
            await self._dispatch_task
        leaves_leases = await self._workers.stop()
        await self._monitor.stop()
        await self._wait_for_tasks()  # before the batchers close
        await self._submitter.stop()
        # Settles go to PostgreSQL first, then to Redis.
        await self._context.rows.close()
        await self._settler.stop()
        await self._wait_for_tasks()
        with suppress(StoreUnavailable):
            await self._context.assignments.flush()
        await self._context.queue_kind.leave()
        await self._context.optional_tables.close()
        await self._context.row_leases.close()
        await self._context.queue.close(leaves_leases=leaves_leases)

    async def _wait_for_tasks(self) -> None:
        """Wait for all background tasks."""
        while tasks := tuple(self._context.tasks):
            # Not `gather`: it does not yield for finished tasks, so they would never leave
            # the set.
            await asyncio.wait(tasks)

    # ------------------------------------------------------------ health and metrics

    def _health(self) -> Health:
        problems, redis = [], self._context.redis
        if not self._row_store.is_up:
            ends = "are kept in Redis" if redis is not None and redis.store.is_up else "as well"
            problems.append(f"{self._row_store.problem}; new tasks are refused, results {ends}")
        if redis is not None and not redis.store.is_up:
            problem = redis.store.problem
            if self._row_store.is_up:
                problem += "; tasks are served from PostgreSQL"
                if self._context.limits.known.by_job_type:
                    problem += ", except those of types with a rate limit"
            problems.append(problem)
        elif self._context.is_spilling:
            count = len(self._context.fallback)
            problems.append(f"Redis is at maxmemory; {count} tasks wait in memory and in PostgreSQL")
        stats = self._admin.latest
        return Health(
            status="degraded" if problems or self._is_stopped else "healthy",
            is_leader=True,
            leader=self._node_id,
            connected_workers=self._context.registry.connected_count(),
            pending_tasks=self.depth if stats is None else stats.pending_count,
            durability="strict",
            problems=tuple(problems),
            takes_tasks=self._row_store.is_up and not self._is_stopped,
            is_ready=self._row_store.is_up and not self._is_stopped,
        )

    def _cluster(self) -> Cluster:
        me = Member(self._node_id, "", "standalone", 0, 0, 0, is_self=True, version=VERSION)
        return Cluster((me,), self._node_id)

    def measures(self) -> BackendSamples:
        """Return the latest store counts and this broker's counters."""
        counters, stats = self._context.counters, self._admin.latest
        stored = dict.fromkeys(dict.fromkeys(STATUS_OF_STATE.values()), 0)
        depths, oldest = {"high": 0, "normal": 0, "low": 0}, {QUEUE: 0}
        if stats is not None:
            stored |= {
                "pending": stats.pending_count,
                "in_progress": stats.in_progress_count,
                "scheduled": stats.scheduled_count,
                "failed": stats.retrying_count,
                "completed": stats.completed_count,
                "dead_letter": stats.dead_letter_count,
                "cancelled": stats.cancelled_count,
            }
            depths = {"high": stats.depth_high, "normal": stats.depth_normal, "low": stats.depth_low}
            oldest = {QUEUE: stats.oldest_pending_age_ms}
        return BackendSamples(
            transitions=counters.came,
            submitted=sum(count for (status, _), count in counters.came.items() if status == "submitted"),
            stored=stored,
            depths=depths,
            pending={QUEUE: stored["pending"]},
            demand={QUEUE: stored["pending"] + stored["in_progress"]},
            oldest_pending_ms=oldest,
            oldest_startable_ms=oldest,
            workers=self._context.registry.connected_count(),
            runs=counters.runs,
            waits={QUEUE: counters.waits},
            commits=self._context.rows.commits,
        )

    def store_measures(self) -> StoreSamples:
        context = self._context
        stores = {} if context.redis is None else {"redis": context.redis.store}
        stores["postgres"] = self._row_store
        return StoreSamples(
            up={name: store.is_up for name, store in stores.items()},
            outages={name: store.outages for name, store in stores.items()},
            in_memory=len(context.fallback),
            pending_writes=self._settler.late_count,
            events=_events(context.counters),
        )

    # ------------------------------------------------------------ internals

    def _discount_stall(self) -> None:
        listened_ms = self._stall_detector.check()
        if listened_ms is not None:
            self._context.sessions.extend_all(self._context.clock.now_ms() - listened_ms)

    def _end_overdue(self) -> None:
        self._discount_stall()
        self._workers.end_overdue()

    def _sweep(self) -> None:
        self._discount_stall()
        for session_id in self._context.registry.take_lost():
            self._workers.close_lost(session_id)
        self._sweep_timer = asyncio.get_running_loop().call_later(SWEEP_SECONDS, self._sweep)


def _queue_of(
    settings: Settings, rows: PostgresRows, clock: Clock, *, broker: str
) -> RedisQueue | PostgresQueue:
    alive_ms = settings.intervals.alive_ms
    if settings.redis_url is None:
        return PostgresQueue(settings.database_url, rows, broker=broker, alive_ms=alive_ms)
    return RedisQueue(settings.redis_url, StoreStatus("Redis", clock), broker=broker, alive_ms=alive_ms)


def _events(counters: JobCounters) -> dict[str, int]:
    return {
        "set_aside": counters.set_aside,
        "swept": counters.swept,
        "requeued": counters.requeued,
        "rounded": counters.rounded,
    }


def _refuse(peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
    hint = _UNSUPPORTED_HINTS.get(type(request), "it needs the native backend")
    on_reply(Unsupported(f"{type(request).__name__} is not supported on StackDuck's stores; {hint}"))
