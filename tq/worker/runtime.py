"""Assembles and runs one worker.

    connect -> register -> deliveries -> executors -> results -> settles -> ... -> drain -> deregister

Handlers never run on the main loop, so they cannot block heartbeats, timeouts or cancellation.
"""

from __future__ import annotations

import asyncio
import errno
import os
import platform
import random
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, cast

import psutil

from tq import ids
from tq.app.app import App
from tq.app.asyncio_internals import self_check
from tq.app.definition import ExecutorKind, Registry
from tq.clock import Clock, SystemClock
from tq.errors import BadRequest, Outcome, TqError
from tq.limits import CAPACITY_MAX, NAMES_MAX, RELEASE_CHARS_MAX
from tq.messages import Abort, Delivery, Drain, Recall, Reply
from tq.parameters import UNKNOWN, Parameters
from tq.task import NAME_CHARS_MAX
from tq.telemetry.logs import get_logger
from tq.version import VERSION
from tq.worker.attempt import DONE, RELEASED
from tq.worker.batches.collector import BatchCollector
from tq.worker.batches.sharing import Claimant, OrdinaryTasks, SlotSharing
from tq.worker.concurrency.advice import ConcurrencyAdvisor
from tq.worker.concurrency.cgroups import usable_cores
from tq.worker.concurrency.controller import SLOTS_MIN
from tq.worker.concurrency.resources import Resources
from tq.worker.concurrency.tuner import SLOTS_MAX, SlotTuner
from tq.worker.counts import WorkerCounts
from tq.worker.diagnostics.crash_file import CrashFile, CrashRecorder
from tq.worker.diagnostics.missing_limits import REPORTED_SINCE_VERSION, MissingLimits
from tq.worker.diagnostics.task_logs import capture_task_logs
from tq.worker.executors.base import Executor
from tq.worker.executors.child_process import ChildCommand
from tq.worker.executors.event_loop import AsyncExecutor
from tq.worker.executors.processes import ProcessExecutor
from tq.worker.executors.recycling import ChildLimits
from tq.worker.executors.threads import ThreadExecutor
from tq.worker.framework import FrameworkApp, WorkerFlags
from tq.worker.framework_view import FrameworkView
from tq.worker.lease_keeper.launcher import Evidence, run_lease_keeper
from tq.worker.link.connection import BrokerConnection, ConnectOptions, WorkerIdentity
from tq.worker.link.heartbeat import HeartbeatSender
from tq.worker.link.prefetch import PrefetchController
from tq.worker.link.result_sender import LeaseKey, Requester, ResultSender
from tq.worker.link.session_group import Member, SessionGroup
from tq.worker.slots.consumer import ABANDONED_MAX, Consumer
from tq.worker.startup import StartupSettings

if TYPE_CHECKING:
    from tq.telemetry.metrics_server import MetricsServer
    from tq.worker.link.periodic import PeriodicSubmitter
    from tq.worker.metrics import AttemptTotals

log = get_logger("worker")

EXIT_OK = 0
EXIT_CHECK_FAILED = 1
EXIT_USAGE = 2
EXIT_FAILED = 70
EXIT_RESTART = 75
EXIT_REFUSED = 77

SETTLE_WAIT_S = 10.0
"""How long a stopping worker waits for its last results to be acknowledged. Covers a broker restart.

The wait is repeated while bytes are moving, because large results are slow on a slow network.
"""
STOP_WAIT_S = 2.0
"""How long to wait for stopped handlers to finish or be abandoned. Either takes at most 0.7 s."""
BURST_POLL_S = 0.1
"""How often a burst worker checks whether it is idle. Only an idle worker queries the broker."""
MEMORY_POLL_S = 0.25
METRICS_HOST = "0.0.0.0"
"""Prometheus usually runs on another host."""


@dataclass(frozen=True)
class WorkerOptions:
    """Worker settings; see `tq-worker --help`.

    concurrency: the slots, or `auto` to adapt them.
    max_concurrency: a cap on either.
    processes: how many workers share the machine's cores. It sizes the process pool for `auto`.
    queues: defaults to the queues of the App's tasks, plus `default`.
    worker_id: defaults to the host name and process id.
    release: a label for the deployed code, by which the broker compares failure rates.
    app_path: MODULE:APP, which child processes import. Required for tasks of kind `process`.
    metrics_port: None disables metrics, and 0 picks a free port.
    max_tasks, max_memory: limits after which the worker exits to be replaced. Memory is RSS in bytes.
    queue_weights: (queue, weight). Unless `queues` is set, these are served as well as the app's.
    prefetch: the most tasks to hold beyond the slots. The actual number adapts.
    keep_task_logs: store a failed attempt's last log lines with it.
    supervisor_fd: the link to the supervisor, set by `tq-worker` in a supervised process.
    startup: set by `tq-worker`. A worker embedded in another program has none, and no lease keeper.
    flags, child_limits, logs_completions: set by `tq-worker` for a FrameworkApp.
    is_log_throttled: if false, as under `--dev`, every task gets its line.
    """

    concurrency: int | Literal["auto"] = 4
    kind: ExecutorKind = "auto"
    queues: tuple[str, ...] = ()
    worker_id: str = ""
    heartbeat_ms: int = 15_000
    grace_s: float = 60.0
    burst: bool = False
    app_path: str = ""
    metrics_port: int | None = None
    metrics_host: str = METRICS_HOST
    log_error_text: bool = False
    max_tasks: int | None = None
    max_memory: int | None = None
    startup: StartupSettings | None = None
    prefetch: int = 1_000
    queue_weights: tuple[tuple[str, int], ...] = ()
    flags: WorkerFlags | None = None
    child_limits: ChildLimits = ChildLimits()
    max_concurrency: int | None = None
    processes: int = 1
    keep_task_logs: bool = True
    supervisor_fd: int | None = None
    release: str = ""
    logs_completions: bool = True
    is_log_throttled: bool = True

    @property
    def slots_max(self) -> int:
        """The most tasks that run at once."""
        slots = SLOTS_MAX if self.concurrency == "auto" else self.concurrency
        return min(slots, self.max_concurrency or slots)

    @property
    def children(self) -> int:
        """The size of the process pool."""
        if self.concurrency != "auto":
            return self.slots_max
        return min(max(SLOTS_MIN, usable_cores() // self.processes), self.slots_max)


class Worker:
    """Serves one App. `run` returns after `drain` or `stop_now`."""

    def __init__(
        self,
        app: App,
        options: WorkerOptions,
        connect: ConnectOptions,
        *,
        clock: Clock | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Call on the event loop that will run the worker.

        Raises BadRequest if the App has no tasks, or has process tasks and `app_path` is empty.
        """
        loop = asyncio.get_running_loop()
        self._options = options
        self._app = app
        self._loop = loop
        self._clock = clock or SystemClock()
        self._rng = rng = rng or random.Random()
        self._connect_options = connect
        self._registry = app.registry(options.kind)
        self._identity = _identity(self._registry, options)._replace(parameters=_parameters(app))
        prefetch_max = min(options.prefetch, CAPACITY_MAX - options.slots_max)
        self._prefetch = PrefetchController(loop, prefetch_max, lambda keys: self._results.requeue(keys))
        self._results: ResultSender = ResultSender(loop, rng, self.on_settled, self._prefetch.record_commit)
        self._heartbeats = HeartbeatSender(loop, self._clock, self._on_lost)
        self._consumer = Consumer(
            self._registry,
            loop=loop,
            clock=self._clock,
            slots=options.slots_max,
            prefetch=self._prefetch,
            results=self._results,
            heartbeats=self._heartbeats,
            on_idle=self.on_idle,
            on_exhausted=self._on_exhausted,
            on_failure=self._on_failure,
            log_error_text=options.log_error_text,
            keep_task_logs=options.keep_task_logs,
            logs_completions=options.logs_completions,
            is_log_throttled=options.is_log_throttled,
            worker_id=self._identity.worker_id,
        )
        self._recorder = _start_diagnostics(self._registry, options)
        self._executors = self._make_executors()
        self._tuner: SlotTuner | None = None
        self._advisor: ConcurrencyAdvisor | None = None
        capacity = min(options.slots_max, options.max_tasks or options.slots_max)
        if options.concurrency == "auto":
            self._tuner = self._make_tuner(capacity)
            capacity = self._tuner.capacity
        self._connection = BrokerConnection(
            self._identity, connect, capacity, self, rng, self._consumer.read_stack
        )
        if self._tuner is None and options.startup is not None and not options.max_concurrency:
            self._advisor = ConcurrencyAdvisor(self._consumer, capacity, self._connection.check_session)
        self._collectors = self._make_collectors()
        self._sessions, self._sharing = self._group_sessions()
        self._drain_requested = asyncio.Event()
        self._stop_requested = asyncio.Event()
        self._idle = asyncio.Event()
        self._settled = asyncio.Event()
        self._metrics: MetricsServer | None = None
        self._exit_code = EXIT_OK
        self._delivered = 0
        self._missing_limits = MissingLimits(self._registry)
        self._periodic: PeriodicSubmitter | None = None
        self._registered = asyncio.Event()
        self._recycling = asyncio.Event()

    # Control

    async def run(self) -> int:
        """Run until stopped and return the exit code.

        - EXIT_OK: drained, or the queues are empty in burst mode.
        - EXIT_FAILED: the App or a startup hook failed.
        - EXIT_RESTART: too many handlers were abandoned, or the last results were not acknowledged.
        - EXIT_REFUSED: the broker rejected the worker.
        """
        asked = self._loop.create_task(self._drain_requested.wait())
        working = self._loop.create_task(self._work())
        # A stop must also work while a startup hook hangs or no broker is reachable.
        await asyncio.wait([working, asked], return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            self._exit_code = _exit_code_of(working.exception())
        else:
            await self._drain()
        await self._sessions.deregister()
        for task in (working, asked):
            task.cancel()
        await asyncio.wait([working, asked])
        await self._close()
        log.info(
            "stopped", "the worker has stopped", worker_id=self._identity.worker_id, exit_code=self._exit_code
        )
        return self._exit_code

    async def check(self) -> str:
        """Start as `run` does, but take no task and stop at once. Returns the broker's address.

        Raises whatever would end a real start, but only warns of a metrics port that is in use: the check
        often runs beside the worker that is about to be replaced.
        """
        try:
            try:
                await self._open_metrics()
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                log.warning(
                    "metrics_port_in_use", f"a start needs port {self._options.metrics_port}, which is in use"
                )
            await self._open()
            addresses = [await each.check() for each in self._sessions.connections]
            return str(addresses[0])
        finally:
            await self._close()

    def drain(self) -> None:
        """Stop taking tasks, wait for running ones for the grace period, requeue the rest and exit."""
        self._drain_requested.set()

    def stop_now(self) -> None:
        """Drain without the grace period: stop running tasks and requeue them."""
        self._drain_requested.set()
        self._stop_requested.set()

    @property
    def is_recycling(self) -> bool:
        """Whether the worker reached `max_tasks` or `max_memory` and should be replaced when it exits."""
        return self._recycling.is_set()

    @property
    def is_namespace_missing(self) -> bool:
        """Whether the worker stopped because its namespace does not exist, so that a restart is useless."""
        return any(each.is_namespace_missing for each in self._sessions.connections)

    @property
    def totals(self) -> AttemptTotals:
        return self._consumer

    @property
    def counts(self) -> WorkerCounts:
        return WorkerCounts(
            slots=self._options.slots_max if self._tuner is None else self._tuner.capacity,
            running=self._consumer.running,
            abandoned=self._consumer.abandoned,
            settled=sum(each.settled for each in self._sessions.results),
            lost=sum(each.lost for each in self._sessions.results),
            unsettled=self._sessions.unsettled,
            reconnects=sum(each.reconnects for each in self._sessions.connections),
            connected=int(self._sessions.is_registered),
            completed=self._consumer.ended_by(DONE),
            retried=self._consumer.retried,
            dead_lettered=self._consumer.dead_lettered,
            requeued=self._consumer.ended_by(RELEASED),
            periodic_errors=self._periodic.errors if self._periodic else 0,
            prefetch_limit=self._prefetch.limit,
            returned=self._count_returned(),
        )

    # ConnectionListener

    def held_leases(self) -> list[LeaseKey]:
        self._consumer.drop_prefetched()  # unlisted leases are delivered again
        return [*self._consumer.keys(), *self._results.keys()]

    def on_registered(self, connection: Requester, lost: list[LeaseKey]) -> None:
        self._consumer.on_leases_lost(lost)
        self._results.discard(set(lost))
        self._results.connect(connection)
        self._heartbeats.connect(connection)
        self._prefetch.connect(connection)
        self._registered.set()

    def on_disconnected(self) -> None:
        self._results.disconnect()
        self._heartbeats.disconnect()
        self._prefetch.disconnect()

    def on_deliver(self, deliveries: tuple[Delivery, ...]) -> None:
        self._consumer.deliver(deliveries)
        # With more leases than slots, a task was prefetched, or took a slot in the very entry that freed it.
        if self._consumer.held + self._results.count > self._connection.capacity:
            self._prefetch.record_backlog()
            if self._advisor is not None:
                self._advisor.record_backlog(deliveries)
        self.on_received(deliveries, self._connection.protocol_version)
        if self._recycling.is_set() or self._drain_requested.is_set():
            self._consumer.return_prefetched()

    def on_abort(self, push: Abort) -> None:
        self._consumer.abort(push)

    def on_recall(self, push: Recall) -> None:
        self._consumer.recall(push.leases)

    def on_drain(self, push: Drain) -> None:
        log.info("drain_asked", push.reason or "the broker requested a drain")
        self.drain()

    def send_heartbeat(self, connection: Requester, deadline: float) -> asyncio.Future[Reply]:
        needs_slots = self._advisor is not None and self._advisor.needs_slots
        return self._heartbeats.send_heartbeat(connection, self._consumer.running, deadline, needs_slots)

    # CollectorListener

    def on_received(self, deliveries: tuple[Delivery, ...], protocol_version: int) -> None:
        self._delivered += len(deliveries)
        if self._tuner is not None:
            self._tuner.on_deliver()
        if protocol_version >= REPORTED_SINCE_VERSION:
            self._missing_limits.check(deliveries)
        if tasks_max := self._options.max_tasks:
            received = self._delivered - self._count_returned()
            if received >= tasks_max:
                self._recycle(f"it received {received} tasks")

    def on_session_open(self, session_id: bytes) -> None:
        if session_id == self._sessions.identities[0].session_id:  # the one that declares schedules
            self._registered.set()

    def on_idle(self) -> None:
        self._idle.set()

    def on_settled(self) -> None:
        self._settled.set()

    # Internals

    @property
    def _is_idle(self) -> bool:
        return self._consumer.is_idle and all(each.is_idle for each in self._collectors)

    def _count_returned(self) -> int:
        return self._prefetch.returned + sum(each.returned for each in self._collectors)

    def _make_collectors(self) -> list[BatchCollector]:
        return [
            BatchCollector(
                definition,
                self._identity._replace(
                    session_id=ids.new_id(), task_types=task_types, any_type=False, runs_batches=True
                ),
                self._connect_options,
                self._consumer,
                self,
                slots_max=self._options.slots_max,
                items_max=self._options.max_tasks,
                clock=self._clock,
                rng=self._rng,
            )
            for definition, task_types in self._registry.batch_types.items()
        ]

    def _group_sessions(self) -> tuple[SessionGroup, SlotSharing | None]:
        """An App that has only batch handlers opens no session for ordinary tasks."""
        members = [Member(each.identity, each.connection, each.results) for each in self._collectors]
        claimants: list[Claimant] = [*self._collectors]
        if self._identity.task_types:
            members.insert(0, Member(self._identity, self._connection, self._results))
            claimants.append(OrdinaryTasks(self._consumer, self._connection, self._results))
        sharing = SlotSharing(self._consumer, self._clock, claimants) if self._collectors else None
        self._consumer.granter = sharing
        return SessionGroup(members), sharing

    async def _open(self) -> None:
        for problem in await self_check():
            log.warning("asyncio_unsupported", f"on Python {platform.python_version()}, {problem}")
        if isinstance(self._app, FrameworkApp):
            pool = cast("ProcessExecutor | None", self._executors.get("process"))
            self._app.attach(
                FrameworkView(self._identity.queues, self._loop, self._consumer, self._prefetch, pool)
            )
        for executor in self._executors.values():
            await executor.open()
        self._consumer.open(self._executors)

    async def _work(self) -> None:
        """Start the executors and stay connected until cancelled. Raises hook and registration errors."""
        await self._open_metrics()
        await self._open()
        async with asyncio.TaskGroup() as group:
            if (startup := self._options.startup) is not None:
                identities, on_takeover = self._sessions.identities, self._sessions.check_sessions
                evidence = Evidence(self._recorder, self._registry, self._options.supervisor_fd)
                keeper = run_lease_keeper(identities, self._connect_options, startup, evidence, on_takeover)
                group.create_task(keeper)
            for connection in self._sessions.connections:
                group.create_task(connection.run())
            if self._tuner is not None:
                self._tuner.start()
            if self._advisor is not None:
                group.create_task(self._advisor.run())
            if self._options.max_memory:
                group.create_task(self._watch_memory(self._options.max_memory))
            if self._options.max_memory or self._options.max_tasks:
                group.create_task(self._exit_after_recycling())
            if self._options.burst:
                group.create_task(self._watch_for_empty_queues())
            elif self._app.declared_workflows or any(each.cron for each in self._app.definitions):
                group.create_task(self._submit_periodic_tasks())

    async def _submit_periodic_tasks(self) -> None:
        """Declare or submit periodic tasks, each time over a connection of its own."""
        from tq.client.aio import AsyncClient  # most workers never submit
        from tq.worker.link.periodic import PeriodicSubmitter

        connect = self._connect_options

        def new_client() -> AsyncClient:
            return AsyncClient(
                connect.urls, api_key=connect.api_key, tls=connect.tls or False, name=self._identity.worker_id
            )

        self._periodic = PeriodicSubmitter(
            self._app.definitions, new_client, self._clock, self._app.declared_workflows
        )
        await self._periodic.run(self._rng, self._sessions.identities[0].session_id, self._registered)

    def _recycle(self, reason: str) -> None:
        if not self._recycling.is_set() and not self._drain_requested.is_set():
            log.info("recycling", f"replacing this process: {reason}", worker_id=self._identity.worker_id)
            self._recycling.set()
            self._take_no_more_tasks()

    def _take_no_more_tasks(self) -> None:
        if self._tuner is not None:
            self._tuner.stop()
        self._connection.set_capacity(0)
        for collector in self._collectors:
            collector.take_no_more()

    async def _exit_after_recycling(self) -> None:
        """Wait for running tasks without a grace period, or a long task might be requeued forever."""
        await self._recycling.wait()
        await self._sessions.caught_up()
        await self._until_idle()
        self.drain()

    async def _watch_memory(self, limit_bytes: int) -> None:
        pool = self._executors.get("process")
        while not self._recycling.is_set():
            await asyncio.sleep(MEMORY_POLL_S)
            if not self._delivered:
                continue  # a limit below the App's size at startup must not cause a restart loop
            for pid in (os.getpid(), *(pool.pids if isinstance(pool, ProcessExecutor) else ())):
                with suppress(psutil.Error):
                    if pid and (rss := psutil.Process(pid).memory_info().rss) > limit_bytes:
                        self._recycle(f"process {pid} uses {rss >> 20} MiB")

    def _make_executors(self) -> Mapping[str, Executor]:
        """Create the executors that the tasks need, and always the async one, which runs the hooks."""
        needed = {definition.lane for definition in self._registry.values()}
        finished, buffer = self._consumer.finished, self._consumer.buffer
        executors: dict[str, Executor] = {
            "async": AsyncExecutor(self._app, self._loop, finished, buffer, self._clock)
        }
        if "thread" in needed:
            executors["thread"] = ThreadExecutor(self._app, self._loop, finished, buffer, self._recorder)
        if "process" in needed:
            if not self._options.app_path:
                raise BadRequest(
                    "tasks of kind 'process' need the app's path, MODULE:APP, for child processes to import"
                )
            options = self._options
            framework = self._app if isinstance(self._app, FrameworkApp) else None
            executors["process"] = ProcessExecutor(
                ChildCommand(
                    options.app_path,
                    options.kind,
                    options.startup,
                    options.child_limits,
                    framework,
                    options.flags,
                ),
                options.children,
                self._loop,
                finished,
                buffer,
            )
        return executors

    def _make_tuner(self, slots_max: int) -> SlotTuner:
        return SlotTuner(
            self._consumer,
            {each.lane: self._executors[each.lane] for each in self._registry.values()},
            self._clock,
            lambda capacity: self._connection.set_capacity(capacity),
            slots_max=slots_max,
            children=self._options.children,
            resources=Resources(),
        )

    async def _drain(self) -> None:
        log.info(
            "draining",
            "draining; no new tasks are accepted",
            running=self._consumer.running,
            grace_s=self._options.grace_s,
        )
        self._take_no_more_tasks()
        for collector in self._collectors:
            collector.drain()
        self._consumer.drain()
        grace_ends = self._loop.time() + self._options.grace_s
        await self._finish_runs(grace_ends)
        while self._sessions.unsettled:
            self._settled.clear()
            self._sessions.is_progressing()  # record the baseline for the check below
            try:
                await asyncio.wait_for(self._settled.wait(), SETTLE_WAIT_S)
            except TimeoutError:
                if self._sessions.is_progressing() and not self._stop_requested.is_set():
                    continue
                log.error(
                    "unsettled",
                    "the broker did not acknowledge the last task results",
                    endings=self._sessions.unsettled,
                )
                self._exit_code = EXIT_RESTART
                return
            # Tasks dispatched before the broker saw the drain get the grace period too. Any that arrive after
            # it are requeued by deregistering.
            if self._loop.time() < grace_ends and not self._stop_requested.is_set():
                await self._finish_runs(grace_ends)

    async def _finish_runs(self, grace_ends: float) -> None:
        """Wait for running tasks until `grace_ends` (loop time), then requeue the rest."""
        while not self._is_idle and not self._stop_requested.is_set():
            left_s = grace_ends - self._loop.time()
            if left_s <= 0:
                break
            await self._wait_idle(left_s, or_event=self._stop_requested)
        self._consumer.return_prefetched()
        if self._consumer.running:
            log.warning(
                "handing_back",
                "requeuing running tasks without using a retry",
                running=self._consumer.running,
            )
            self._consumer.release_all("the worker is stopping")
            await self._wait_idle(STOP_WAIT_S)

    async def _wait_idle(self, seconds: float, or_event: asyncio.Event | None = None) -> None:
        waits = [self._loop.create_task(self._until_idle())]
        if or_event is not None:
            waits.append(self._loop.create_task(or_event.wait()))
        await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()

    async def _until_idle(self) -> bool:
        while not self._is_idle:
            self._idle.clear()
            await self._idle.wait()
        return True

    async def _watch_for_empty_queues(self) -> None:
        """Drain once the worker is idle and the broker has no ready tasks for it."""
        is_empty = False
        while not is_empty:
            await asyncio.sleep(BURST_POLL_S)
            if self._sessions.is_registered and self._consumer.is_idle and not self._sessions.unsettled:
                delivered, was_idle = self._delivered, self._is_idle
                if await self._sessions.caught_up() and delivered == self._delivered:
                    is_empty = was_idle
                    for collector in self._collectors:
                        collector.flush()  # no more items will come
        log.info("burst_done", "the queues are empty", delivered=self._delivered)
        self.drain()

    def _on_lost(self, keys: list[LeaseKey]) -> None:
        self._consumer.on_leases_lost(keys)

    def _on_failure(self) -> None:
        if self._tuner is not None:
            self._tuner.on_failure()

    def _on_exhausted(self) -> None:
        if not self._drain_requested.is_set():
            log.critical("exhausted", f"{ABANDONED_MAX} handlers were abandoned; exiting for a restart")
            self._exit_code = EXIT_RESTART
            self.drain()

    async def _open_metrics(self) -> None:
        if self._options.metrics_port is None:
            return
        # Deferred: prometheus_client takes 100 ms to import.
        from tq.worker.metrics import WorkerMetrics

        metrics = WorkerMetrics(lambda: self.counts, self._consumer)
        self._metrics = await metrics.serve(self._options.metrics_host, self._options.metrics_port)

    async def _close(self) -> None:
        if self._metrics is not None:
            self._metrics.close()
        if self._tuner is not None:
            self._tuner.stop()
        if self._sharing is not None:
            self._sharing.close()
        for collector in self._collectors:
            collector.close()
        self._consumer.close()
        self._prefetch.disconnect()
        for executor in self._executors.values():
            await executor.close()


def _start_diagnostics(registry: Registry, options: WorkerOptions) -> CrashRecorder | None:
    """An embedded worker leaves `faulthandler` to its program, and has no lease keeper to read a crash."""
    recorder = None
    if options.startup is not None:
        try:
            recorder = CrashRecorder(CrashFile.create(), dumps_all_threads=True)
        except OSError as error:
            log.warning("no_crash_file", f"a crash of this worker will leave no stack: {error}")
    if options.keep_task_logs:
        capture_task_logs(registry, recorder)
    return recorder


def _exit_code_of(failure: BaseException | None) -> int:
    """Log why the worker failed and return the matching exit code."""
    while isinstance(failure, BaseExceptionGroup):
        failure = failure.exceptions[0]
    if isinstance(failure, TqError) and failure.outcome is Outcome.REJECTED:
        log.error("refused", f"the broker rejected this worker: {failure.text}", code=failure.code)
        return EXIT_REFUSED
    log.error("cannot_work", f"the worker failed: {failure!r}", exc_info=failure)
    return EXIT_FAILED


def _parameters(app: App) -> tuple[tuple[str, Parameters], ...]:
    """Return what a registration can carry. The arguments of other task types are shown without names."""
    declared = [
        (name, parameters)
        for name, parameters in app.declared_parameters().items()
        if parameters != UNKNOWN and 0 < len(name) <= NAME_CHARS_MAX and name.isprintable()
    ]
    return tuple(declared[:NAMES_MAX])


def _identity(registry: Registry, options: WorkerOptions) -> WorkerIdentity:
    if not registry:
        raise BadRequest("the app has no tasks; is the module that defines them imported?")
    weighted = [queue for queue, _ in options.queue_weights]
    queues = options.queues or tuple(dict.fromkeys((*registry.queues, *weighted)))
    if unserved := [queue for queue in weighted if queue not in queues]:
        raise BadRequest(f"--queue-weights names {unserved[0]!r}, which is not in --queues")
    if len(options.release) > RELEASE_CHARS_MAX:
        raise BadRequest(
            f"the release has {len(options.release)} characters; the limit is {RELEASE_CHARS_MAX}"
        )
    host, pid = socket.gethostname(), os.getpid()
    return WorkerIdentity(
        session_id=ids.new_id(),
        worker_id=options.worker_id or f"{host}-{pid}",
        queues=queues,
        task_types=registry.ordinary_types,
        heartbeat_ms=options.heartbeat_ms,
        host=host,
        pid=pid,
        version=VERSION,
        any_type=registry.fallback is not None,
        queue_weights=options.queue_weights,
        release=options.release,
    )
