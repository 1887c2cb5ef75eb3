"""A simulated node's broker: the production engine components, without the read-only queries."""

from asyncio import Task
from collections import Counter
from collections.abc import Callable
from functools import partial

from tests.sim.consensus import Consensus, Environment
from tests.sim.flow import DECLARED_FLOWS, LimitChecker
from tq.broker.backend import Peer, ReplyCallback
from tq.broker.backpressure import Backpressure
from tq.broker.engine.commit.applier import Applier, Outcomes
from tq.broker.engine.commit.codec import NamedCommands
from tq.broker.engine.commit.entry_clock import EntryClock
from tq.broker.engine.commit.group_commit import GroupCommit
from tq.broker.engine.commit.proposer import Proposer, ignore_reply
from tq.broker.engine.component import Components
from tq.broker.engine.dispatcher import TaskDispatcher
from tq.broker.engine.handlers.staging import BatchStager
from tq.broker.engine.handlers.streams import Streams
from tq.broker.engine.handlers.tasks import TaskHandlers
from tq.broker.engine.handlers.topics import Topics
from tq.broker.engine.handlers.workers import WorkerHandlers
from tq.broker.engine.kv.handlers import KvHandlers
from tq.broker.engine.leadership import Leadership
from tq.broker.engine.limits.allowances import SendAllowances
from tq.broker.engine.limits.depth_limits import DepthLimits
from tq.broker.engine.limits.headroom import Headroom
from tq.broker.engine.limits.usage import ClusterUsage
from tq.broker.engine.queries.batcher import ReadBatcher, ReadTurns
from tq.broker.engine.ticker import Ticker
from tq.broker.engine.workflows.admission import WorkflowAdmission
from tq.broker.engine.workflows.handlers import WorkflowHandlers
from tq.broker.engine.workflows.holds import Holds
from tq.broker.engine.workflows.published import PublishedHandlers
from tq.broker.engine.workflows.reader import WorkflowReader
from tq.broker.engine.workflows.stopping import StoppingDeadlines
from tq.broker.machine.commands import ApplyOptions, ChangeTask, Command, RaiseVersion, SubmitTasks, Tick
from tq.broker.machine.machine import Machine
from tq.broker.machine.namespaces import DEFAULT_NUMBER
from tq.broker.machine.old_data import INBOX_VERSION
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.sessions.registry import WorkerRegistry
from tq.broker.sessions.waiters import Waiters
from tq.broker.storage.store import Store
from tq.errors import BrokerUnavailable, NotLeader
from tq.messages import Heartbeat, Prefetch, Register, Request, Settle
from tq.model.task import COMPLETED, TaskSpec

GRACE_MS = 2_000
PERIODIC_JOB_SECONDS = 0.25
RAISE_INDEX = 60
"""The cluster version is raised from this index on, so that runs cover the first version and the newest."""
EARLY_RAISE_INDEX = 10
"""Earlier, so that short runs reach the key-value store too."""
HELD_VERSION = INBOX_VERSION - 1
LAST_RAISE_INDEX = 150
"""Runs with workflows stay at HELD_VERSION until then, so that tasks live through the change to inboxes."""
CHECK_ENTRIES = 400
"""Entries between checks of the machine's invariants."""


class ProposerOfAnyRelease(Proposer):
    """It also proposes below the floor, as old leaders did, so that runs cover the rules for stored logs."""

    _check_command = Proposer._check_features


class NullPublisher:
    def publish_worker_update(self, session_id: bytes, change: str) -> None:
        """Discard the event."""


class Broker:
    """One run of a broker. ended: task id -> how often it finished during this run."""

    def __init__(self, around: Environment, raft: Consensus) -> None:
        self._around = around
        self._raft = raft
        self._loop = around.loop
        self._task: Task[None] | None = None
        self._entry_clock = EntryClock(around.clock)
        self._leads = False
        self.is_live = False
        self.ended: Counter[bytes] = Counter()
        self._begin_on(raft.store)

    def _begin_on(self, store: Store) -> None:
        around = self._around
        self.store = store
        self._limits = LimitChecker()
        backpressure = Backpressure(self._loop, is_leader=lambda: self._leads)
        self._applier = Applier(
            store,
            around.store_thread,
            self._loop,
            on_synced=self._release,
            on_fatal=around.on_fatal,
            backpressure=backpressure,
        )
        self._applied = self.released_index = self._applier.recover()
        self.named = self._applier.named
        self._commit = GroupCommit(
            self._loop,
            self._raft.log,
            stamp=self._stamp,
            foresee=self._applier.foresee,
            apply=self._apply,
            proposed=self._applier.flush,
            act=self._act,
            on_fatal=around.on_fatal,
            wait_ms=0,
            backpressure=backpressure,
            version=lambda: self.machine.state.version,
        )
        self._proposer = ProposerOfAnyRelease(self._commit)
        self._registry = WorkerRegistry(around.clock, grace_ms=GRACE_MS)
        self._dispatcher = TaskDispatcher(
            self._loop,
            self._applier.default.buffer,
            self._registry,
            around.clock,
            propose=partial(self._proposer.add, on_reply=ignore_reply),
        )
        self._waiters = Waiters(on_wait=self._proposer.end_lingering)
        self._holds = Holds(self._loop, self._applier.default.machine.state, self._proposer, self._stamp)
        self._workers = WorkerHandlers(
            self._loop,
            self._proposer,
            self._registry,
            self._dispatcher,
            NullPublisher(),
            self._waiters,
            self._applier.default.machine.state,
            settle_by_id_queue="",
            is_leader=lambda: self._leads,
            grace_ms=GRACE_MS,
            holds=self._holds,
        )
        self._ticker = Ticker(self._loop, next_due_ms=self._next_due_ms, now_ms=self._stamp, tick=self._tick)
        reads = ReadBatcher(ReadTurns(around.store_thread, self._applier.flush), around.clock.monotonic_ns)
        self.components = self._list_components(store, reads)

    def _list_components(self, store: Store, reads: ReadBatcher) -> Components:
        limits = DepthLimits(self.machine.state, self._proposer, now_ms=self._stamp, count_new=len)
        state, proposer = self.machine.state, self._proposer
        headroom = Headroom(state, limits, ClusterUsage())
        allowances = SendAllowances(state, limits, headroom)
        admission = WorkflowAdmission(state, proposer, limits, allowances, headroom, self._stamp)
        holds = self._holds
        components = [
            Leadership(
                state, proposer, self._workers, self._registry, self._dispatcher, self._waiters, self._stamp
            ),
            self._dispatcher,
            self._workers,
            TaskHandlers(
                self._loop, proposer, limits, allowances, state, BatchStager(state, proposer), holds
            ),
            admission,
            WorkflowHandlers(state, proposer, admission, holds.on_signal),
            holds,
            WorkflowReader(self.machine),
            StoppingDeadlines(state, proposer, self._stamp),
            KvHandlers(self._loop, store, reads, self.machine, proposer, self._stamp),
            Streams(self._loop, state, proposer, self._waiters, self._registry),
            PublishedHandlers(self._loop, state, proposer, self._waiters, lambda job: job()),
            Topics(self._loop),
        ]
        return Components(components)

    # ------------------------------------------------------------ life

    @property
    def machine(self) -> Machine:
        return self._applier.default.machine

    @property
    def applied_index(self) -> int:
        return self._applied

    def digest(self) -> tuple[object, ...]:
        """Covers every namespace."""
        named = [(number, each.machine.digest()) for number, each in sorted(self.named.items())]
        return self.machine.digest(), self.machine.namespaces.record(), *named

    def check(self) -> None:
        for partition in (self._applier.default, *self.named.values()):
            partition.machine.check()

    def start(self) -> None:
        self._task = self._loop.create_task(self._start())
        self._task.add_done_callback(self._started)

    def _started(self, task: Task[None]) -> None:
        error = task.exception()
        if error is not None:
            self._around.on_fatal(error)

    async def _start(self) -> None:
        await self._raft.log.start(self._applied, self.committed)
        self._applier.finish_replay()
        self.is_live = True
        self.lead(self._raft.is_leader)
        self._run_periodic_jobs()

    def lead(self, leads: bool) -> None:
        """See `NativeBackend.on_leadership_change`."""
        if not self.is_live or leads == self._leads:
            return
        self._leads = leads
        if not leads:
            for hook in self.components.on_step_down:
                hook()
            return
        state = self.machine.state
        self._entry_clock = EntryClock(self._around.clock, state.clock_ms)
        for hook in self.components.on_elected:
            hook()
        self._ticker.reschedule()

    def committed(self, index: int, data: bytes) -> None:
        """The log's on_commit."""
        self._commit.on_commit(index, data)

    def hand_over(self) -> None:
        """Give what was applied to the disk thread."""
        self._applier.flush()

    def replaced(self, store: Store) -> None:
        """Restart on an installed snapshot. Pending requests get no reply, as after a crash."""
        self.lead(False)
        self._ticker.stop()
        self._begin_on(store)
        if self.is_live:
            self._applier.finish_replay()

    # ------------------------------------------------------------ what clients and workers ask

    def submit(self, tasks: tuple[TaskSpec, ...], answer: ReplyCallback) -> None:
        if not self._may_take(answer):
            return
        size = sum(len(spec.payload) for spec in tasks)
        options = self._around.options
        needs_version_2 = options.kv_rate or options.has_flow or options.workflow_rate
        self._proposer.add(SubmitTasks(tasks), answer, tasks=len(tasks), size=size)
        if self.machine.state.version == SUPPORTED_VERSION:
            change = ChangeTask(tasks[0].task_id, size % 256, size % 4 == 0, shift_ms=50 * (size % 4 == 1))
            self._proposer.add(change, ignore_reply)
            if late := tuple(spec._replace(flow=DECLARED_FLOWS[size % 2]) for spec in tasks if spec.omitted):
                self._proposer.add(ApplyOptions(late), ignore_reply)
        elif self._applied >= (EARLY_RAISE_INDEX if needs_version_2 else RAISE_INDEX):
            is_held_back = options.workflow_rate > 0 and self._applied < LAST_RAISE_INDEX
            if self.machine.state.version < (version := HELD_VERSION if is_held_back else SUPPORTED_VERSION):
                self._proposer.add(RaiseVersion(version), ignore_reply)

    def register(self, peer: Peer, request: Register, answer: ReplyCallback) -> None:
        if self._may_attend(answer):
            self._workers.register(peer, request, answer)

    def settle(self, peer: Peer, request: Settle, answer: ReplyCallback) -> None:
        if self._may_attend(answer):
            self._workers.settle(peer, request, answer)

    def prefetch(self, peer: Peer, request: Prefetch, answer: ReplyCallback) -> None:
        if self._may_attend(answer):
            self._workers.prefetch(peer, request, answer)

    def heartbeat(self, peer: Peer, answer: ReplyCallback) -> None:
        if self._may_attend(answer):
            self._workers.heartbeat(peer, Heartbeat(), answer)

    def handle(self, peer: Peer, request: Request, answer: ReplyCallback) -> None:
        """A request that needs no session."""
        if self._may_attend(answer):
            self.components.handlers[type(request)](peer, request, answer)

    def propose_in(self, number: int, command: Command, answer: ReplyCallback) -> None:
        """Add a command for the namespace with this number, without the engine's components."""
        if self._may_take(answer):
            Proposer(self._commit, number).add(command, answer)

    def gone(self, peer: Peer) -> None:
        self._workers.disconnected(peer)

    def find(self, task_id: bytes) -> int | EndedRecord | None:
        """The state of a live task, the record of an ended one, or None."""
        head = self.machine.state.live_tasks.get(task_id)
        return head.state if head is not None else self._applier.default.buffer.get(task_id)

    def _may_attend(self, answer: ReplyCallback) -> bool:
        """Like `LeaderCheck`. Submits skip this, so that the log's own check is tested."""
        if self.is_live and not self._raft.is_leader:
            answer(NotLeader())
            return False
        return self._may_take(answer)

    def _may_take(self, answer: ReplyCallback) -> bool:
        if self.is_live:
            return True
        answer(BrokerUnavailable("the broker is starting"))
        return False

    # ------------------------------------------------------------ inside

    def _apply(self, index: int, now_ms: int, commands: list[Command], named: NamedCommands) -> Outcomes:
        outcomes = self._applier.apply(index, now_ms, commands, named)
        outcome = outcomes[DEFAULT_NUMBER]
        self._applied = index
        for head in outcome.ended:
            is_resumable = head.extras is not None and head.extras.member and head.state != COMPLETED
            self.ended[head.task_id] += not is_resumable
        self._limits.check(self.machine.state, commands, outcome)
        if index % CHECK_ENTRIES == 0:
            self.check()
        return outcomes

    def _release(self, index: int) -> None:
        self.released_index = index
        self._raft.log.release(index)

    def _act(self, outcomes: Outcomes) -> None:
        self.components.on_applied(outcomes[DEFAULT_NUMBER])
        self._ticker.reschedule()

    def _run_periodic_jobs(self) -> None:
        self._loop.call_later(PERIODIC_JOB_SECONDS, self._run_periodic_jobs)
        if self._leads:
            for hook in self.components.sweep:
                hook()
        self._applier.sync()

    def _next_due_ms(self) -> int | None:
        """Followers wait for the leader's ticks."""
        return self.machine.next_due_ms() if self._leads else None

    def _stamp(self) -> int:
        return self._entry_clock.now_ms(may_jump=False)

    def write_once(self) -> None:
        """Propose an entry that leads to no other."""
        self._tick(lambda: None)

    def _tick(self, done: Callable[[], None]) -> None:
        self._proposer.add(Tick(), lambda _: done())
