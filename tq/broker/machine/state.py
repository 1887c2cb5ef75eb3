"""The machine's state, and the primitive operations that handlers are built from.

Rules for this package:
- No clocks, randomness, set iteration or dependence on hash order.
- Tasks change state through `MachineState.transition`, which maintains counts and tracks the change.
- Rows are emitted at the end of an entry, so only a task's final state in that entry is written.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, TypeAlias

from tq.broker.machine.commands import NO_LEASE_LIMIT, Command, SaveHistory
from tq.broker.machine.effects import Effect, RevokeLease, RowValue
from tq.broker.machine.flow.control import FlowControl
from tq.broker.machine.flow.keys import QUEUE
from tq.broker.machine.kv_rows import KvRows
from tq.broker.machine.old_data import LEASE_LIMIT_ROW_VERSION, META_ROW_VERSION
from tq.broker.machine.outliers.table import OutlierTable
from tq.broker.machine.parked_tasks import ListedTasks, ParkedTasks
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import EndedRecord, Lease, LiveTask, TaskExtras, TaskPolicy
from tq.broker.machine.sessions import ConsumerGroup, ProcessKey, Session
from tq.broker.machine.sorted_set import SortedSet
from tq.broker.machine.timers import DUE, EXPIRY, LeaseDeadlines, Timers
from tq.broker.machine.versions import BASE_VERSION
from tq.broker.machine.workflows.rows import RUNNING, Composite, Owner
from tq.broker.machine.workflows.table import WorkflowTable
from tq.broker.tables import Table
from tq.errors import TqError
from tq.messages import Reply
from tq.messages.declared import DeclaredOptions
from tq.model.retry import RetryPolicy
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    DEAD_LETTER,
    EXPIRED,
    IN_PROGRESS,
    PENDING,
    RETRYING,
    SCHEDULED,
    Attempt,
    FlowSpec,
)

POLICIES_MAX = 10_000
"""Size of the policy cache. It is cleared when full; policies in use are unaffected."""
QUEUE_TYPES_MAX = 100_000
"""Limit on (queue, task type) pairs in use, because generated names could exhaust memory."""
QUEUE_TYPE_NUMBER_MAX = 2**32 - 1
"""The highest queue type number that fits in a key. Numbers are never reused."""
DEPENDENTS_MAX = 1_000
"""The most dependents of a finished task that one entry updates, from version 2. Ticks do the rest."""
DEFERRED_PREFIX = "unresolved/"
"""Prefix of the META keys of deferred dependents. They sort after the row that holds the version."""
METER_MINUTES = 61
"""How many minutes of throughput counts the machine keeps: one hour, plus the current minute."""

INDEX_CLASS: dict[int, int] = {
    SCHEDULED: ord("s"),
    BLOCKED: ord("b"),
    PENDING: ord("p"),
    # Running tasks share the pending class, so a lease needs no index write. They are listed from memory.
    IN_PROGRESS: ord("p"),
    RETRYING: ord("r"),
    COMPLETED: ord("c"),
    DEAD_LETTER: ord("d"),
    CANCELLED: ord("x"),
    EXPIRED: ord("e"),
}
"""Task state -> the first byte of its index key."""


class Archive(KvRows, Protocol):
    """What the machine reads on demand, as of the previous entry: mainly the finished tasks."""

    def get(self, task_id: bytes) -> EndedRecord | None: ...

    def known(self, task_ids: Sequence[bytes]) -> Collection[bytes]:
        """Return the ids that `get` may find, using one batched look-up."""
        ...

    def member_result(self, seq: int) -> bytes:
        """Return the result of a completed task that is part of a workflow."""
        ...

    def result(self, seq: int) -> bytes | None:
        """Return the result of any completed task. Outside workflows, an empty result has no row."""
        ...


class UniqueKeyOwner(NamedTuple):
    """The task that holds a unique key: while it is unfinished, and at least until `until_ms` if that is
    set.
    """

    task_id: bytes
    until_ms: int


class Declaration(NamedTuple):
    sequence: int
    options: DeclaredOptions


class MinuteCounts(NamedTuple):
    """Tasks finished in one minute. run_ms is the total lease-to-settle time of the completed ones."""

    completed: int = 0
    failed: int = 0
    run_ms: int = 0


class Pause(NamedTuple):
    reason: str
    since_ms: int


@dataclass(slots=True)
class DeferredDependents:
    """Blocked tasks that have yet to be updated for a dependency that finished in state `end`.

    The row does not list the tasks. They are the blocked ones that name the dependency and `covers` accepts.
    tasks: by id, in ascending order of `LiveTask.order`.
    """

    sequence: int
    dependency: bytes
    dependency_seq: int
    end: int
    first_order: int
    tasks: dict[bytes, LiveTask] = field(default_factory=dict)

    @property
    def key(self) -> str:
        return f"{DEFERRED_PREFIX}{self.sequence:020d}"

    def record(self) -> tuple[object, ...]:
        return self.sequence, self.dependency, self.dependency_seq, self.end, self.first_order

    def covers(self, task: LiveTask) -> bool:
        """Whether a blocked task has yet to be updated for this finished dependency.

        A task with an earlier order is resolved. One that was retried since has a later order.
        """
        return self.first_order <= task.order < self.sequence and self.dependency_seq < task.seq


class MachineState:
    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.index = 0
        self.clock_ms = 0
        self.sequence = 0
        self.version = BASE_VERSION
        # Above this seq, tasks are in order of creation time. Imported tasks may be older than their seq
        # suggests.
        self.imported_seq = 0
        self.last_queue_type = 0
        # Those of other namespaces, which count towards QUEUE_TYPES_MAX. The applier sets it for each entry.
        self.queue_types_elsewhere = 0
        self.lease_limit = NO_LEASE_LIMIT
        self.live_tasks: dict[bytes, LiveTask] = {}
        self.queue_types: dict[tuple[str, str], ReadyQueue] = {}
        self.queue_types_by_number: dict[int, ReadyQueue] = {}
        self.queue_types_by_queue: dict[str, dict[ReadyQueue, None]] = {}
        self.queue_types_by_type: dict[str, dict[ReadyQueue, None]] = {}
        # The queues that have a queue type or are paused.
        self.queue_names: SortedSet[str] = SortedSet()
        self._removed_queue_types = 0
        self.sessions: dict[bytes, Session] = {}
        # The sessions of each worker process, and by session id the tasks that have one to themselves.
        self.processes: dict[ProcessKey, list[Session]] = {}
        self.isolated_tasks: dict[bytes, LiveTask] = {}
        self.groups: dict[tuple[frozenset[str], frozenset[str]], ConsumerGroup] = {}
        # The steps that detach removed groups from their queue types.
        self.unlinking: deque[Iterator[None]] = deque()
        self.unique: dict[str, UniqueKeyOwner] = {}
        self.pauses: dict[str, Pause] = {}
        # Task id -> the tasks blocked on it, by id, in ascending order of `LiveTask.order`.
        self.dependents: dict[bytes, dict[bytes, LiveTask]] = {}
        # Task id -> how often `references`, `kept` or a live task's dependencies name it, ended or not.
        self.dependency_counts: dict[bytes, int] = {}
        # By seq: the outermost chain or group around the large result that this task refers to.
        self.references: dict[int, bytes] = {}
        # Task id -> the number of those references to it.
        self.referenced: Counter[bytes] = Counter()
        # By seq and slot: the runs that a task keeps from retention; see `references`.
        self.kept: dict[int, dict[int, bytes]] = {}
        # By task type, oldest first.
        self.declared: OrderedDict[str, Declaration] = OrderedDict()
        # Groups that may have become able to lease since the scheduler last ran.
        self.woken: list[ConsumerGroup] = []
        # The parts of accepted batches whose tasks do not exist yet, encoded, by name.
        self.staged: dict[str, bytes] = {}
        self.deferred: deque[DeferredDependents] = deque()
        self.deferred_by_dependency: dict[bytes, list[DeferredDependents]] = {}
        self.flow = FlowControl(self)
        self.workflows = WorkflowTable(archive.kv_row)
        self.parked = ParkedTasks()
        self.exhausted = ListedTasks()
        self.outliers = OutlierTable()
        # (until_ms, session id, task id, token) of the sessions' abandoned attempts.
        self.abandoned: SortedSet[tuple[int, bytes, bytes, int]] = SortedSet()
        self.timers = Timers()
        self.deadlines = LeaseDeadlines()
        self.meter: dict[int, MinuteCounts] = {}
        self.history: dict[str, bytes] = {}
        # For the engine, and not stored: the latest such command, with its log index.
        self.last_history_save = (0, SaveHistory(()))
        self.totals = [0] * 10
        self.propagated = 0
        """The sum of all queue types' `propagated`."""
        self.tiers = [0, 0, 0]
        self._policies: dict[tuple[int, int, int, int, RetryPolicy | None, int], TaskPolicy] = {}
        self.begin_entry(0, 0)

    def record(self) -> tuple[int, ...]:
        """Return the META row. Each cluster version has added fields."""
        row = (self.index, self.clock_ms, self.sequence)
        if self.version < META_ROW_VERSION:
            return row
        added = (self.version, self.imported_seq, self.last_queue_type)
        return (*row, *added) if self.version < LEASE_LIMIT_ROW_VERSION else (*row, *added, self.lease_limit)

    # ------------------------------------------------------------ one entry

    def begin_entry(self, index: int, now_ms: int) -> None:
        """Advance log time, which never decreases, and reset the per-entry output."""
        self.index = index
        self.clock_ms = max(self.clock_ms, now_ms)
        self.writes: list[tuple[Table, object, RowValue]] = []
        self.effects: list[Effect] = []
        self.payloads: dict[int, bytes] = {}
        self.metadata: dict[int, dict[str, str]] = {}
        self.member_results: dict[int, bytes] = {}
        self.workflows.begin_entry()
        self.touched: dict[int, LiveTask] = {}
        self.ended: list[LiveTask] = []
        # For the meter: how long each completed task ran, and how many became dead letters.
        self.runs_ms: list[int] = []
        self.failed_count = 0
        self.dependents_budget = DEPENDENTS_MAX
        self.leased: list[tuple[ReadyQueue, int]] = []
        self.attempts: list[tuple[LiveTask, Attempt]] = []
        self.attempt_sessions: list[Session] = []
        self.completions: list[tuple[Session, int]] = []
        self.opened_or_closed: list[Session] = []
        self.suspended: list[tuple[LiveTask, Lease]] = []
        self.revived = 0
        # For the field of `Settled` with this name.
        self.parked_for_signals: list[bytes] = []
        self.ended_records: dict[bytes, EndedRecord] = {}
        # Many tasks in one entry may depend on the same finished tasks.
        self.archive_cache: dict[bytes, EndedRecord | None] = {}
        self.deleted: dict[bytes, None] = {}
        self.changed_counts: dict[int, ReadyQueue] = {}
        self.changed_sessions: dict[bytes, Session] = {}
        self.undelivered: dict[bytes, list[bytes]] = {}
        self.awaiting_slot: list[ConsumerGroup] = []
        # Filled on demand by `parking`, once the entry's commands are applied.
        self.positions_by_code: dict[ConsumerGroup, dict[str, int]] = {}

    def next_sequence(self) -> int:
        self.sequence += 1
        return self.sequence

    def write(self, table: Table, key: object, record: RowValue) -> None:
        self.writes.append((table, key, record))

    # ------------------------------------------------------------ queue types and policies

    def new_queue_type(self, queue: str, task_type: str) -> ReadyQueue:
        """Create and store the ready queue of a new pair of queue and task type."""
        queue_type = self.add_queue_type(self.last_queue_type + 1, queue, task_type)
        self.write(Table.KIND, queue_type.number, (queue, task_type))
        return queue_type

    def add_queue_type(self, number: int, queue: str, task_type: str) -> ReadyQueue:
        queue_type = ReadyQueue(number, queue, task_type)
        self.last_queue_type = max(self.last_queue_type, number)
        queue_type.groups = [group for group in self.groups.values() if group.serves(queue_type)]
        self.queue_types[queue, task_type] = self.queue_types_by_number[number] = queue_type
        if queue not in self.queue_types_by_queue:
            self.queue_names.add(queue)
        self.queue_types_by_queue.setdefault(queue, {})[queue_type] = None
        self.queue_types_by_type.setdefault(task_type, {})[queue_type] = None
        return queue_type

    def remove_queue_type(self, queue_type: ReadyQueue) -> None:
        queue, task_type = queue_type.queue, queue_type.task_type
        del self.queue_types_by_number[queue_type.number], self.queue_types[queue, task_type]
        for index, name in ((self.queue_types_by_queue, queue), (self.queue_types_by_type, task_type)):
            del index[name][queue_type]
            if not index[name]:
                del index[name]
        if queue not in self.queue_types_by_queue and queue not in self.pauses:
            self.queue_names.discard(queue)
        self._removed_queue_types += 1
        if self._removed_queue_types > len(self.queue_types):
            # A dict does not shrink, and iterating over it visits the places of deleted items too.
            self.queue_types, self._removed_queue_types = dict(self.queue_types), 0

    def set_pause(self, queue: str, pause: Pause | None) -> None:
        if pause is not None:
            self.pauses[queue] = pause
            self.queue_names.add(queue)
        else:
            del self.pauses[queue]
            if queue not in self.queue_types_by_queue:
                self.queue_names.discard(queue)
        self.flow.update_target((QUEUE, queue))

    def find_queue_types(self, queue: str, task_type: str) -> Collection[ReadyQueue]:
        """Return the queue types with this queue and task type, without a scan. An empty name matches any."""
        if queue and task_type:
            return [queue_type] if (queue_type := self.queue_types.get((queue, task_type))) else []
        if queue:
            return self.queue_types_by_queue.get(queue, ())
        return self.queue_types_by_type.get(task_type, ()) if task_type else self.queue_types.values()

    def intern_policy(
        self,
        queue_type: ReadyQueue,
        priority: int,
        timeout_ms: int,
        max_retries: int,
        retry: RetryPolicy | None,
        omitted: int = 0,
    ) -> TaskPolicy:
        key = (queue_type.number, priority, timeout_ms, max_retries, retry, omitted)
        policy = self._policies.get(key)
        if policy is None:
            if len(self._policies) >= POLICIES_MAX:
                self._policies.clear()
            policy = self._policies[key] = TaskPolicy(queue_type, *key[1:])
        return policy

    # ------------------------------------------------------------ task operations

    def add_task(self, task: LiveTask) -> None:
        """Add a task whose initial state is already set."""
        self.live_tasks[task.task_id] = task
        policy = task.policy
        state = task.state
        policy.queue_type.counts[state] += 1
        self.totals[state] += 1
        self.touched[task.seq] = task
        if state == PENDING:
            self.tiers[policy.tier] += 1
            if task.extras is None or task.extras.flow is None:
                policy.queue_type.append(task, policy.priority)
            else:
                self.flow.enqueue(task)

    def transition(self, task: LiveTask, state: int) -> None:
        """Change a task's state. The caller updates the ready queue."""
        counts = task.policy.queue_type.counts
        totals = self.totals
        old = task.state
        counts[old] -= 1
        totals[old] -= 1
        counts[state] += 1
        totals[state] += 1
        if old == PENDING or state == PENDING:
            self.tiers[task.policy.tier] += 1 if state == PENDING else -1
        task.state = state
        task.updated_ms = self.clock_ms
        self.touched[task.seq] = task

    def make_ready(self, task: LiveTask) -> None:
        """Make a scheduled, retrying or blocked task pending, at the back of its priority."""
        if task.due_ms:
            self.timers.cancel(task.due_ms, DUE, task)
        task.due_ms = 0
        task.order = self.next_sequence()
        self.transition(task, PENDING)
        self.enqueue(task)

    def enqueue(self, task: LiveTask) -> None:
        """Queue a pending task whose order is the highest so far."""
        if task.extras is None or task.extras.flow is None:
            task.policy.queue_type.append(task, task.policy.priority)
        else:
            self.flow.enqueue(task)

    def requeue(self, task: LiveTask) -> None:
        """Make a task whose lease was released pending again, at its original position."""
        self.transition(task, PENDING)
        self.reinsert(task)

    def take_front(self, task: LiveTask) -> None:
        """Dequeue a task that the scheduler has chosen. It stays pending."""
        if task.seq in task.policy.queue_type.keyed:
            self.flow.dequeue(task)
        else:
            task.policy.queue_type.pop()

    def reinsert(self, task: LiveTask) -> None:
        """Queue a pending task at the position of its order."""
        if task.extras is None or task.extras.flow is None:
            task.policy.queue_type.requeue(task, task.policy.priority)
        else:
            self.flow.enqueue(task)

    def wait_until(self, task: LiveTask, state: int, due_ms: int) -> None:
        """Make a task wait as SCHEDULED or RETRYING."""
        if task.due_ms:
            self.timers.cancel(task.due_ms, DUE, task)
        task.due_ms = due_ms
        self.transition(task, state)
        self.timers.add(due_ms, task.seq, DUE, task)

    def hold(self, task: LiveTask) -> LiveTask:
        """Block a waiting task until its workflow or a retry releases it.

        Return its object, which may be a copy.
        """
        if task.state == PENDING:
            if task.seq in task.policy.queue_type.keyed:
                self.flow.dequeue(task)
            else:
                task = self._dequeue(task)
            self.transition(task, SCHEDULED)
        elif task.due_ms:
            self.timers.cancel(task.due_ms, DUE, task)
        assert task.extras is not None, "a task with steps has extras"
        task.due_ms, task.extras.is_held, task.extras.missing = 0, True, 1
        self.transition(task, BLOCKED)
        return task

    def set_priority(self, task: LiveTask, priority: int) -> None:
        """Change a waiting task's priority. A pending task keeps its order, but its object is replaced."""
        old = task.policy
        queue_type = old.queue_type
        new = self.intern_policy(
            queue_type, priority, old.timeout_ms, old.max_retries, old.retry, old.omitted
        )
        if task.state == PENDING:
            self.tiers[old.tier] -= 1
            self.tiers[new.tier] += 1
        if task.seq in queue_type.keyed:
            self.flow.dequeue(task)
            task.policy = new
            self.flow.enqueue(task)
        elif task.state == PENDING:
            task = self._dequeue(task)
            task.policy = new
            queue_type.requeue(task, priority)
        else:
            task.policy = new
        self.touched[task.seq] = task

    def replace_policy(self, task: LiveTask, policy: TaskPolicy, flow: FlowSpec | None) -> LiveTask:
        """Move a waiting task to another queue or other limits, keeping its place.

        Return its object, maybe a copy.
        """
        old, new = task.policy.queue_type, policy.queue_type
        if task.seq in old.keyed:
            self.flow.dequeue(task)
        elif task.state == PENDING:
            task = self._dequeue(task)
        if task.extras is not None and task.extras.flow is not None:
            self.flow.remove(task)
        if task.state == PENDING:
            self.tiers[task.policy.tier] -= 1
            self.tiers[policy.tier] += 1
        if new is not old:
            old.counts[task.state] -= 1
            new.counts[task.state] += 1
            self.changed_counts[old.number] = old
            if task.indexed_class:
                self.write(Table.INDEX, (task.indexed_class, old.number, task.seq), None)
                self.write(Table.INDEX, (task.indexed_class, new.number, task.seq), task.task_id)
        task.policy = policy
        if flow is not None:
            task.extras = task.extras or TaskExtras()
            task.extras.flow = flow
            self.flow.add(task, is_new=True)
        if task.state == PENDING:
            self.reinsert(task)
        self.touched[task.seq] = task
        return task

    def _dequeue(self, stale: LiveTask) -> LiveTask:
        """Remove a pending task from its ready queue without a search, and return its replacement.

        Ready queues recognise stale entries by their state, so the original object stays behind
        marked as cancelled and a copy takes over.
        """
        task = self.live_tasks[stale.task_id] = copy(stale)
        stale.state = CANCELLED
        stale.policy.queue_type.discard(stale, stale.policy.priority)
        if task.extras is not None and task.extras.expires_at_ms and not task.attempts:
            self.timers.cancel(task.extras.expires_at_ms, EXPIRY, stale)
            self.timers.add(task.extras.expires_at_ms, task.seq, EXPIRY, task)
        if task.seq in self.touched:
            self.attempts = [(task if owner is stale else owner, attempt) for owner, attempt in self.attempts]
        return task

    def count_dependencies(self, dependencies: tuple[bytes, ...], change: int) -> None:
        """Count these dependencies: with 1 when a task becomes live, and with -1 when it ends."""
        counts = self.dependency_counts
        for dependency in dependencies:
            if count := counts.get(dependency, 0) + change:
                counts[dependency] = count
            else:
                del counts[dependency]

    def add_deferred(self, deferred: DeferredDependents) -> None:
        self.deferred.append(deferred)
        self.deferred_by_dependency.setdefault(deferred.dependency, []).append(deferred)

    def remove_first_deferred(self) -> None:
        dependency = self.deferred.popleft().dependency
        del self.deferred_by_dependency[dependency][0]
        if not self.deferred_by_dependency[dependency]:
            del self.deferred_by_dependency[dependency]

    def release(self, task: LiveTask) -> Lease:
        """Remove a running task's lease. The caller sets its next state."""
        lease = task.lease
        assert lease is not None, f"task {task.task_id.hex()} is running without a lease"
        task.lease = None
        self.deadlines.remove(task, lease.deadline_ms)
        session = self.sessions[lease.session_id]
        del session.held[task.task_id]
        session.held_types = None
        if session.is_isolating:
            session.end_isolation(lease)
        if self.flow.keys:
            self.flow.release(task, lease.token)
        return lease

    def revoke(self, task: LiveTask, reason: str) -> Lease:
        """Remove a lease and notify the worker. The slot stays in use until the worker settles."""
        lease = self.release(task)
        session = self.sessions[lease.session_id]
        session.revoked[task.task_id, lease.token] = self.flow.hold(task)
        session.update_availability()
        self.changed_sessions[lease.session_id] = session
        self.effects.append(RevokeLease(lease.session_id, task.task_id, lease.token, reason))
        return lease

    def end_revoked(self, session: Session, lease: tuple[bytes, int]) -> None:
        """Free the slot and the keys of a revoked lease, if the session has it."""
        held = session.revoked.pop(lease, None)
        if held is not None:
            self.flow.free(held)
            self.changed_sessions[session.session_id] = session
            self.stop_awaiting(*lease)

    def count_propagated(self, queue_type: ReadyQueue, added: int) -> None:
        queue_type.propagated += added
        self.propagated += added

    def find_ended(self, task_id: bytes) -> EndedRecord | None:
        """Look up a task that finished in this entry or an earlier one."""
        record = self.ended_records.get(task_id)
        if record is not None or task_id in self.deleted:
            return record
        if task_id not in self.archive_cache:
            self.archive_cache[task_id] = self.archive.get(task_id)
        return self.archive_cache[task_id]

    # ------------------------------------------------------------ workflows

    def store_member_result(self, task: LiveTask, result: bytes) -> None:
        """Store a result that later commands may read."""
        self.store_result(task.seq, result)

    def store_result(self, seq: int, result: bytes) -> None:
        self.member_results[seq] = result
        self.write(Table.RESULT, seq, result)

    def find_result(self, seq: int) -> bytes:
        return self.member_results[seq] if seq in self.member_results else self.archive.member_result(seq)

    def begin_phase(self, owner: Owner, phase: int) -> None:
        self.workflows.begin_phase(owner, phase, self.next_sequence())

    def continue_pass(self, owner: Owner) -> None:
        self.workflows.schedule(owner.seq, self.next_sequence())

    def stop_awaiting(self, task_id: bytes, token: int) -> None:
        """Stop waiting for a cancelled attempt to end, so that its task's compensations can start."""
        if (owner := self.workflows.find_stopping(task_id, token)) is not None:
            self.workflows.end_stopping(owner)
            self.continue_pass(owner)

    def begin_run(self, composite: Composite) -> None:
        """Start a chain or group, or make it look at all its members again."""
        composite.failed_id, composite.cause_id, composite.failure = b"", b"", ""
        self.begin_phase(composite, RUNNING)

    @property
    def waiting(self) -> int:
        """The number of live tasks that are not running."""
        totals = self.totals
        return totals[PENDING] + totals[SCHEDULED] + totals[BLOCKED] + totals[RETRYING]


CommandHandlers: TypeAlias = dict[type[Command], Callable[[MachineState, Any], Reply | TqError]]
"""The type of the table that each module in `handlers` exports."""
