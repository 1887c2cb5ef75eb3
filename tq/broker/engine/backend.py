"""The native backend: builds the engine's components, routes requests to them and runs periodic jobs."""

from __future__ import annotations

from asyncio import AbstractEventLoop, Event, Future, TimerHandle
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from tq.broker.backend import Capabilities, HandlerTable, Peer, ReplyCallback
from tq.broker.engine.admin.backups import BackupRunner
from tq.broker.engine.admin.handlers import AdminHandlers
from tq.broker.engine.admin.retention import Purger
from tq.broker.engine.applier import Applier
from tq.broker.engine.component import Components
from tq.broker.engine.depth_limits import DepthLimits
from tq.broker.engine.dispatcher import TaskDispatcher
from tq.broker.engine.entry_clock import EntryClock
from tq.broker.engine.handlers.flow import FlowHandlers, measure_flow
from tq.broker.engine.handlers.staging import BatchStager
from tq.broker.engine.handlers.tasks import TaskHandlers
from tq.broker.engine.handlers.workers import WorkerHandlers
from tq.broker.engine.kv.handlers import KvHandlers
from tq.broker.engine.leadership import Leadership, renew_leases
from tq.broker.engine.lease_limit import DiskSpace, LeaseLimiter
from tq.broker.engine.proposer import Proposer, ignore_reply
from tq.broker.engine.queries.batcher import ReadBatcher
from tq.broker.engine.queries.reader import TaskReader
from tq.broker.engine.queries.search import TaskSearcher
from tq.broker.engine.reporting.counters import TaskCounters
from tq.broker.engine.reporting.health import ClusterStatus, HealthReporter, Standalone
from tq.broker.engine.reporting.limit_changes import LimitChanges
from tq.broker.engine.reporting.publisher import EventPublisher
from tq.broker.engine.reporting.task_log import TaskLogger
from tq.broker.engine.schedules.service import ScheduleService
from tq.broker.engine.ticker import Ticker
from tq.broker.engine.topics import Topics
from tq.broker.engine.versioning import DIGEST_INTERVAL_MS, VersionManager
from tq.broker.engine.workflows.admission import WorkflowAdmission
from tq.broker.engine.workflows.handlers import WorkflowHandlers
from tq.broker.engine.workflows.reader import WorkflowReader
from tq.broker.engine.workflows.stopping import StoppingDeadlines
from tq.broker.events import EventBus
from tq.broker.machine.commands import Tick
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.records import LiveTask
from tq.broker.metrics.samples import BackendSamples
from tq.broker.replication.log import ReplicatedLog
from tq.broker.sessions.registry import WorkerRegistry
from tq.broker.sessions.stall_detector import StallDetector
from tq.broker.sessions.waiters import Waiters
from tq.broker.storage.disk import DiskThread
from tq.broker.storage.store import Store
from tq.clock import Clock
from tq.errors import Unsupported
from tq.messages import Health, Request
from tq.task import IN_PROGRESS, PENDING, TaskSpec

SWEEP_SECONDS = 0.25
RETENTION_INTERVAL_SECONDS = 60.0
STATS_SECONDS = 1.0
"""Interval between statistics events."""
SYNC_SECONDS = 5.0
"""The longest interval between store syncs while entries are being applied."""


class EngineSettings(NamedTuple):
    """The part of the broker's configuration that the engine uses.

    grace_ms: how long a disconnected worker keeps its leases.
    retention_ms, dead_letter_retention_ms: how long finished tasks are kept; 0 for ever.
    wal_sync_interval_ms: an upper bound on how long a command waits for an idle log.
    durability: `strict` or `relaxed`; only reported.
    recovery_pause_s: see `Applier.recover`.
    max_cluster_version: do not raise the cluster version above this; 0 for no limit.
    settle_by_id_queue: the queue whose claimed tasks may be settled without a token; empty for none.
    queue_depth_threshold, max_queue_depth, max_scheduled_tasks: see `DepthLimits`; 0 for no limit.
    max_completed_tasks: how many completed tasks are kept; 0 for no limit.
    max_history_bytes: the size of stored tasks above which completed ones are deleted; 0 for no limit.
    data_dir: where backups are staged; empty if the store has no data directory.
    """

    grace_ms: int = 5_000
    retention_ms: int = 7 * 24 * 3600 * 1000
    dead_letter_retention_ms: int = 30 * 24 * 3600 * 1000
    wal_sync_interval_ms: int = 0
    durability: str = "strict"
    node_id: str = "node1"
    recovery_pause_s: float = 0.0
    max_cluster_version: int = 0
    settle_by_id_queue: str = ""
    max_queue_depth: int = 0
    max_scheduled_tasks: int = 0
    max_completed_tasks: int = 0
    max_history_bytes: int = 0
    queue_depth_threshold: int = 0
    data_dir: str = ""


class NativeBackend:
    """A `Backend` on the broker's own machine, store and log."""

    def __init__(
        self,
        store: Store,
        log: ReplicatedLog,
        disk: DiskThread,
        clock: Clock,
        loop: AbstractEventLoop,
        settings: EngineSettings,
        on_fatal: Callable[[BaseException], None],
        event_bus: EventBus,
        *,
        cluster: ClusterStatus | None = None,
        on_version: Callable[[int], None] | None = None,
        disk_space: Callable[[], DiskSpace | None] = lambda: None,
    ) -> None:
        """on_fatal: receives errors that must stop the process: failed writes, broken invariants, corruption.
        event_bus: receives task and worker events.
        cluster: None for a standalone broker.
        on_version: see `Applier`.
        disk_space: returns None if the store has no disk, or it is not watched yet.
        """
        self._store = store
        self._log = log
        self._disk = disk
        self._disk_space = disk_space
        self._is_clustered = cluster is not None
        self._loop = loop
        self._settings = settings
        self._clock = clock
        self._applier = Applier(
            store, disk, loop, on_synced=log.release, on_fatal=on_fatal, on_version=on_version
        )
        self._state = self._applier.machine.state
        self._entry_clock = EntryClock(clock)
        self._proposer = Proposer(
            loop,
            log,
            stamp=self._now_ms,
            version=lambda: self._state.version,
            version_obstacles=lambda version: self.versions.find_obstacles(version),
            apply=self._applier.apply,
            proposed=self._applier.flush_if_full,
            act=self._on_applied,
            on_fatal=on_fatal,
            wait_ms=settings.wal_sync_interval_ms,
            elapsed_ns=clock.monotonic_ns,
        )
        self._counters = TaskCounters(self._state)
        self._ticker = Ticker(loop, next_due_ms=self.next_due_ms, now_ms=self._now_ms, tick=self._tick)
        self._periodic_jobs: list[TimerHandle] = []
        self._is_stopped = self._is_started = self._is_leader = False
        status = cluster or Standalone(settings.node_id)
        self.versions: VersionManager = VersionManager(
            self._state,
            self._proposer,
            limit=settings.max_cluster_version,
            node_id=settings.node_id,
            peers=lambda: status.peer_versions,
        )
        self._health_reporter = HealthReporter(
            settings.node_id, log, self._state, status, self._health, self.versions
        )
        self._limits = DepthLimits(
            self._state,
            self._proposer,
            broker_max=settings.queue_depth_threshold,
            queue_max=settings.max_queue_depth,
            scheduled_max=settings.max_scheduled_tasks,
            now_ms=self._now_ms,
            count_new=self._applier.count_new,
        )
        self._lease_limiter = LeaseLimiter(self._state, self._proposer, disk_space)
        self.checkpoint = self._applier.checkpoint
        self._build_worker_components(event_bus)
        self._build_query_components()
        self._components = self._list_components()
        self._handlers = self._components.handlers

    def _build_worker_components(self, event_bus: EventBus) -> None:
        loop, clock, settings = self._loop, self._clock, self._settings
        self._registry = WorkerRegistry(clock, grace_ms=settings.grace_ms)
        propose = partial(self._proposer.add, on_reply=ignore_reply)
        self._dispatcher = TaskDispatcher(loop, self._applier.buffer, self._registry, clock, propose=propose)
        self._task_log = TaskLogger(clock)
        self._publisher = EventPublisher(
            event_bus, self._state, self._registry, log_worker=self._task_log.log_worker
        )
        self._waiters = Waiters(on_wait=self._proposer.end_lingering)
        self._workers = WorkerHandlers(
            loop,
            self._proposer,
            self._registry,
            self._dispatcher,
            self._publisher,
            self._waiters,
            self._state,
            is_leader=lambda: self._is_leader,
            grace_ms=settings.grace_ms,
            settle_by_id_queue=settings.settle_by_id_queue,
        )
        self._stall_detector = StallDetector(loop, self._registry, self._now_ms)

    def _build_query_components(self) -> None:
        loop, clock, settings, store = self._loop, self._clock, self._settings, self._store
        self._reads = reads = ReadBatcher(self._disk, self._applier.flush, clock.monotonic_ns)
        self._admin = AdminHandlers(
            store,
            reads,
            self._state,
            self._registry,
            self._proposer,
            clock,
            loop,
            counters=self._counters,
            limits=self._limits,
            now_ms=self._now_ms,
            durability=settings.durability,
            log_tasks=self._log_tasks,
        )
        dead_letters = self._admin.dead_letters
        self._reader = TaskReader(
            loop, store, reads, self._applier.machine, self._waiters, self._registry, dead_letters
        )
        self._searcher = TaskSearcher(store, self._admin.throttle, self._applier.machine, clock)
        self._purger = Purger(
            store,
            reads,
            self._state,
            self._proposer,
            now_ms=self._now_ms,
            call_later=loop.call_later,
            retention_ms=settings.retention_ms,
            dead_letter_retention_ms=settings.dead_letter_retention_ms,
            completed_max=settings.max_completed_tasks,
            history_bytes_max=settings.max_history_bytes,
        )
        self._kv = KvHandlers(loop, store, reads, self._applier.machine, self._proposer, self._now_ms)
        self._topics = Topics(loop)
        self._schedules = ScheduleService(
            loop, self._applier.machine, self._proposer, self._now_ms, self._limits, self._is_disk_low
        )
        self._backups = BackupRunner(loop, self.checkpoint, lambda: self._state.version, settings.data_dir)

    def _list_components(self) -> Components:
        """Hooks run in this order: deliveries precede reports, and lost workers precede schedules."""
        state, proposer = self._state, self._proposer
        leadership = Leadership(
            state, proposer, self._workers, self._registry, self._dispatcher, self._waiters, self._now_ms
        )
        workflow_admission = WorkflowAdmission(state, proposer, self._limits, self._clock.monotonic_ms)
        stager = BatchStager(state, proposer)
        components = [
            leadership,
            self._dispatcher,
            self._workers,
            stager,
            TaskHandlers(self._loop, proposer, self._limits, state, stager),
            FlowHandlers(state, proposer, self._dispatcher),
            LimitChanges(state),
            self._limits,
            self._lease_limiter,
            workflow_admission,
            WorkflowHandlers(state, proposer, workflow_admission),
            WorkflowReader(self._applier.machine),
            StoppingDeadlines(state, proposer, self._clock.monotonic_ms),
            self._reader,
            self._kv,
            self._topics,
            self._schedules,
            self._searcher,
            self._admin,
            self._purger,
            self._backups,
            self._health_reporter,
            self._publisher,
        ]
        if self._is_clustered:
            components.append(self.versions)
        return Components(components, proposer)

    def handlers(self) -> HandlerTable:
        return self._handlers

    # ------------------------------------------------------------ Backend interface

    @property
    def capabilities(self) -> Capabilities:
        return Capabilities()

    @property
    def depth(self) -> int:
        return self._limits.broker_depth

    def measures(self) -> BackendSamples:
        """Collect metrics; see `TaskCounters.measures`."""
        return self._counters.measures(
            now_ms=self._now_ms(),
            workers=self._registry.connected_count(),
            commits=self._proposer.commits,
        )._replace(
            primitives=self._kv.measures(self._topics),
            schedules=self._schedules.measures(),
            flow=measure_flow(self._state),
            lease_limit=self._lease_limiter.limit,
        )

    def count_new(self, tasks: Sequence[TaskSpec]) -> int:
        return self._applier.count_new(tasks)

    async def start(self) -> None:
        """Restore from the store, replay the rest of the log and start the periodic jobs.

        Raises StoreDamaged if the store and log are inconsistent, and Unsupported if the store has a newer
        cluster version than this release supports.
        """
        applied = self._applier.recover(self._settings.recovery_pause_s)
        await self._log.start(applied, self._on_commit)
        self._applier.finish_replay()
        self._counters.finish_replay()
        self._admin.finish_replay()
        self._is_started = True
        self.on_leadership_change(self._log.is_leader)
        self._every(SWEEP_SECONDS, self._sweep)
        self._every(RETENTION_INTERVAL_SECONDS, self._enforce_retention)
        self._every(SYNC_SECONDS, self._applier.sync)
        self._every(STATS_SECONDS, self._admin.sample)
        self._every(STATS_SECONDS, self._publish_stats)
        self._every(STATS_SECONDS, self._task_log.flush_suppressed)
        if self._is_clustered:
            self._every(DIGEST_INTERVAL_MS / 1000, self.versions.digest_if_idle)
        await self.versions.start(is_standalone=not self._is_clustered)

    def on_leadership_change(self, is_leader: bool) -> None:
        """Take over or give up the worker sessions when this node is elected or steps down."""
        if not self._is_started or self._is_stopped or is_leader == self._is_leader:
            return
        self._is_leader = is_leader
        if not is_leader:
            for hook in self._components.on_step_down:
                hook()
            return
        self._entry_clock = EntryClock(self._clock, self._state.clock_ms)
        self._stall_detector.reset()
        for hook in self._components.on_elected:
            hook()
        self._ticker.reschedule()

    def handle(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        self._handlers.get(type(request), _unsupported)(peer, request, on_reply)

    async def catch_up(self) -> None:
        """Process everything that is due now. For use with a manual clock."""
        due_ms = self._applier.machine.next_due_ms()
        while due_ms is not None and due_ms <= self._now_ms():
            done: Future[None] = self._loop.create_future()
            self._tick(partial(done.set_result, None))
            await done
            due_ms = self._applier.machine.next_due_ms()
        self._schedules.sweep()
        await self._schedules.catch_up()
        collected = Event()
        self._kv.collect(collected.set)
        await collected.wait()
        self._purger.enforce_retention()

    def disconnected(self, peer: Peer) -> None:
        for hook in self._components.disconnected:
            hook(peer)
        self._reads.drop(peer)

    async def stop(self) -> None:
        if self._is_stopped:
            return
        self._is_stopped = True
        self._ticker.stop()
        for job in self._periodic_jobs:
            job.cancel()
        for hook in self._components.stop:
            hook()
        for hook in self._components.close:
            await hook()
        await self._proposer.drain()
        await self._reads.close()
        self._applier.flush()
        await self._log.close()

    # ------------------------------------------------------------ internals

    def _health(self) -> Health:
        return Health(
            status="healthy" if not self._is_stopped else "degraded",
            is_leader=self._log.is_leader,
            leader="",
            # A follower can only count sessions, which includes briefly disconnected workers.
            connected_workers=self._registry.connected_count()
            if self._is_leader
            else len(self._state.sessions),
            pending_tasks=self._state.totals[PENDING],
            durability=self._settings.durability,
            problems=(*self._limits.problems(), *self._lease_limiter.problems()),
            takes_tasks=not self._is_stopped and not self._limits.is_broker_full,
            is_ready=not self._is_stopped,
        )

    def _publish_stats(self) -> None:
        # Followers do not track workers; they relay the leader's statistics.
        if self._is_leader and self._publisher.wants_stats:
            self._admin.poll_stats(
                lambda stats: self._publisher.publish_stats(self._now_ms(), stats, self._admin.latest())
            )

    def _on_commit(self, index: int, data: bytes) -> None:
        self._proposer.on_commit(index, data)
        self._applier.count_entry(len(data))

    def _on_applied(self, outcome: ApplyResult) -> None:
        for hook in self._components.on_applied:
            hook(outcome)
        self._ticker.reschedule()

    def _log_tasks(self, outcome: ApplyResult, notable: list[LiveTask]) -> None:
        if self._log.is_leader:
            self._task_log.log_tasks(outcome, notable)

    def _enforce_retention(self) -> None:
        if self._is_leader:
            self._purger.enforce_retention()

    def next_due_ms(self) -> int | None:
        """Return the time of the next tick that has work, if any. Followers wait for the leader's ticks."""
        return self._applier.machine.next_due_ms() if self._is_leader else None

    def _sweep(self) -> None:
        if self._is_leader:
            self._check_for_stall()
            for hook in self._components.sweep:
                hook()

    def _is_disk_low(self) -> bool:
        disk = self._disk_space()
        return disk is not None and disk.refuse_new_data() is not None

    def _now_ms(self) -> int:
        return self._entry_clock.now_ms(may_jump=not self._state.totals[IN_PROGRESS])

    def _check_for_stall(self) -> None:
        stalled_at_ms = self._stall_detector.check()
        if stalled_at_ms is not None:
            renew_leases(self._state, self._proposer, stalled_at_ms)

    def _tick(self, done: Callable[[], None]) -> None:
        self._check_for_stall()
        self._proposer.add(Tick(), lambda _: done())

    def _every(self, seconds: float, job: Callable[[], None]) -> None:
        slot = len(self._periodic_jobs)

        def run() -> None:
            self._periodic_jobs[slot] = self._loop.call_later(seconds, run)
            job()

        self._periodic_jobs.append(self._loop.call_later(seconds, run))


def _unsupported(peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
    on_reply(Unsupported(f"this broker does not support {type(request).__name__}"))
