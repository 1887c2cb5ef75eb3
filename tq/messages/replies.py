"""Replies to client and worker requests."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.messages.alerts import Alert
from tq.messages.history import failure_rate
from tq.model import limits
from tq.model.bounds import Bounds, Columns, IntOrUnset, LongText, Since, Uuid
from tq.model.task import TaskView

LeaseRef: TypeAlias = Annotated[tuple[Uuid, int], Columns("task_id", "token")]


class Done(NamedTuple):
    """Success, with no data."""


class Existing(NamedTuple):
    """A submitted task that was deduplicated by id or unique key.

    other_type: the type of the task that holds the unique key, if that differs from the submitted type.
    """

    position: int
    task_id: Uuid
    created_ms: int
    other_type: Annotated[str, Since(9)] = ""


class Submitted(NamedTuple):
    """The creation time of the new tasks, and one State byte per submitted task."""

    created_ms: int
    states: Annotated[bytes, Bounds(0, limits.BATCH_ITEMS_MAX)]
    existing: tuple[Existing, ...] = ()


class TaskRef(NamedTuple):
    """A task and its current state."""

    task_id: Uuid
    state: int


class KeyHolder(NamedTuple):
    """The task that holds a unique key. `task_id` is None if the key is free."""

    task_id: Uuid | None = None
    task_type: str = ""


class Watching(NamedTuple):
    """Watched tasks that had already finished, with results, and the ids that match no task."""

    ended: tuple[TaskView, ...] = ()
    unknown: tuple[Uuid, ...] = ()


class TaskPage(NamedTuple):
    """One page out of `total` matching tasks. `next_cursor` is 0 on the last page.

    is_total_partial: more tasks may match, because a filter did not examine them all.
    unreadable: the examined tasks whose arguments a filter could not read.
    """

    tasks: tuple[TaskView, ...]
    total: int
    limit: int
    offset: int
    next_cursor: int
    is_total_partial: Annotated[bool, Since(3)] = False
    unreadable: Annotated[int, Since(9)] = 0


class Purged(NamedTuple):
    """The number of tasks that one request has purged.

    `more` can be true even if nothing was purged, because each request scans a bounded number of tasks.

    kept: the matching tasks that stay, because another task needs their results or their workflow stays.
    cancelled: the waiting tasks that were cancelled but stay, as members do until their workflow is deleted.
    running: the tasks that stay, because they or their members or children are running.
    with_compensations: the waiting tasks that stay, because cancelling them could start compensations.
    schedules: in the last reply of a purge by text, the first schedules whose tasks mention the text.
    """

    purged: int
    more: bool
    unreadable: Annotated[int, Since(9)] = 0
    kept: Annotated[int, Since(10)] = 0
    cancelled: int = 0
    running: int = 0
    with_compensations: Annotated[int, Since(11)] = 0
    schedules: tuple[str, ...] = ()


class QueueStats(NamedTuple):
    """Statistics of one queue.

    unserved: task types with waiting tasks and no connected worker.
    in_per_minute, out_per_minute: tasks submitted and finished in the last minute; -1 if not known yet.
    demand: the running tasks, and the pending ones that no pause or limit holds back.
    """

    queue: str
    pending: int
    in_progress: int
    scheduled: int
    blocked: int
    retrying: int
    dead_letter: int
    oldest_pending_age_ms: int
    paused: bool = False
    paused_reason: LongText = ""
    unserved: tuple[str, ...] = ()
    in_per_minute: IntOrUnset = -1
    out_per_minute: IntOrUnset = -1
    demand: Annotated[int, Since(10)] = 0


class RunningTask(NamedTuple):
    """A task whose current attempt began `running_ms` ago."""

    task_id: Uuid
    task_type: str
    worker_id: str
    running_ms: int


class HeldWorker(NamedTuple):
    """A worker that fails these task types while others do not, and its commonest error."""

    worker_id: str
    task_types: tuple[str, ...]
    error: LongText

    def describe(self) -> str:
        return (
            f"worker {self.worker_id} is held, because it fails {', '.join(self.task_types)}"
            f", which other workers do not: {self.error}; repair or restart it"
        )


class Stats(NamedTuple):
    """Broker statistics. Field names are part of the REST API. Hourly figures use whole minutes.

    omitted_queues: how many queues come after those listed; `ListQueues` returns them in pages.
    propagated_count: the dead letters that passed on a failure or were handled. The others are root causes.
    workers_needing_slots: how many workers have `WorkerView.needs_slots`.
    paused_keys, broken_keys: the keys of limits that a task has paused, and whose breaker has tripped.
    closed_limits: the names of the first few such limits.
    parked_count: the tasks that are parked until other code runs them. They also count under their status.
    exhausted_count: the tasks that are parked until a retry. They also count as blocked.
    held_workers: the first 100 by name, of those that are held while others complete their tasks.
    alerts: what needs attention, the most urgent first. Only the leader lists them.
    """

    pending_count: int
    in_progress_count: int
    scheduled_count: int
    blocked_count: int
    retrying_count: int
    completed_count: int
    dead_letter_count: int
    cancelled_count: int
    expired_count: int
    completed_last_hour: int
    failed_last_hour: int
    worker_count: int
    avg_processing_time_ms: int
    oldest_pending_age_ms: int
    depth_high: int
    depth_normal: int
    depth_low: int
    queues: tuple[QueueStats, ...]
    durability: str = "strict"
    omitted_queues: Annotated[int, Since(2)] = 0
    propagated_count: Annotated[int, Since(3)] = 0
    workers_needing_slots: int = 0
    longest_running: RunningTask | None = None
    paused_keys: int = 0
    broken_keys: int = 0
    closed_limits: tuple[str, ...] = ()
    parked_count: Annotated[int, Since(5)] = 0
    exhausted_count: Annotated[int, Since(6)] = 0
    held_workers: Annotated[tuple[HeldWorker, ...], Since(10)] = ()
    alerts: tuple[Alert, ...] = ()


class WorkerView(NamedTuple):
    """A worker. `status` is active, held, stalled, draining (no slots) or disconnected (for a grace period).

    needs_slots: tasks wait for its fixed number of slots while its CPU is idle.
    completed, failed: its attempts since it or the broker started. Snoozes and requeued tasks are neither.
    batch_items, batches: how many of `task_ids` its batch handlers hold, and the slots that those fill.
    held_types, held_error: the task types for which it is held while others complete them, and its error.
    abandoned: see `Heartbeat`.
    """

    worker_id: str
    session_id: Uuid
    host: str
    pid: int
    version: str
    status: str
    capacity: int
    queues: tuple[str, ...]
    task_types: tuple[str, ...]
    task_ids: tuple[Uuid, ...]
    cpu_percent: int
    memory_bytes: int
    last_heartbeat_ms: int
    connected_ms: int
    needs_slots: Annotated[bool, Since(3)] = False
    release: str = ""
    completed: int = 0
    failed: int = 0
    batch_items: int = 0
    batches: int = 0
    held_types: Annotated[tuple[str, ...], Since(10)] = ()
    held_error: LongText = ""
    abandoned: int = 0

    @property
    def busy_slots(self) -> int:
        """The number of the worker's tasks, with each batch counted as one."""
        return len(self.task_ids) - self.batch_items + self.batches

    @property
    def error_rate(self) -> float | None:
        """The fraction of attempts that failed, or None if there were none."""
        return failure_rate(self.completed, self.failed)


class Workers(NamedTuple):
    workers: tuple[WorkerView, ...]


class Member(NamedTuple):
    """One cluster node.

    address, client_address: addresses for peers and for clients; the latter is empty if unknown.
    role: leader, follower, candidate, observer, standalone, unreachable, or stalled (its disk is hung).
    lag: log entries behind the leader.
    is_self: this is the node that replied.
    is_joining: an observer that becomes a voter once it has caught up.
    first_index, last_index: the range of its log.
    snapshot_age_ms: age of the newest snapshot created or installed since it started; -1 if none.
    cluster_version, max_cluster_version: the version it has applied and the highest it allows; 0 if unknown.
    """

    node_id: str
    address: str
    role: str
    term: int
    commit_index: int
    applied_index: int
    lag: int = 0
    is_self: bool = False
    is_joining: bool = False
    client_address: str = ""
    first_index: int = 0
    last_index: int = 0
    snapshot_age_ms: IntOrUnset = -1
    version: str = ""
    cluster_version: int = 0
    max_cluster_version: int = 0


class Cluster(NamedTuple):
    """Cluster membership. `leader` is a node id, or empty if unknown."""

    members: tuple[Member, ...]
    leader: str


class Health(NamedTuple):
    """The health of the node that replies.

    `status` is healthy or degraded, `problems` says why, and `takes_tasks` whether submits work.

    is_only_missing_nodes: it is degraded only by problems that stop no write, such as a missing node.
    is_ready: the node should get traffic. A full one still must, for workers and purges.
    disk_spare_bytes: what running tasks may still write on this node; -1 if there is no limit.
    lacks_disk_space: the node is behind, and has no room to catch up.
    store_bytes: the size of the leader's store while another node lacks disk space; otherwise -1.
    alerts: those that only this node can find. The leader adds them to `Stats.alerts`.
    """

    status: str
    is_leader: bool
    leader: str
    connected_workers: int
    pending_tasks: int
    durability: str
    problems: tuple[LongText, ...] = ()
    takes_tasks: bool = True
    is_disk_full: Annotated[bool, Since(2)] = False
    is_only_missing_nodes: bool = False
    is_ready: Annotated[bool, Since(3)] = True
    disk_spare_bytes: IntOrUnset = -1
    lacks_disk_space: Annotated[bool, Since(4)] = False
    store_bytes: IntOrUnset = -1
    alerts: Annotated[tuple[Alert, ...], Since(10)] = ()

    @property
    def passes(self) -> bool:
        """Whether a probe should succeed. One that failed for a missing node would drop the working ones."""
        return self.status == "healthy" or self.is_only_missing_nodes

    def degraded(self, *problems: str) -> Health:
        return self._replace(
            status="degraded", problems=(*self.problems, *problems), is_only_missing_nodes=False
        )


class BackedUp(NamedTuple):
    """A completed backup of the state at log index `at_index`."""

    directory: LongText
    at_index: int
    bytes: int
    files: int


class Registered(NamedTuple):
    """Reply to Register.

    lost: entries of `holds` whose lease was lost; stop those tasks and discard their results.
    grace_ms: how long a disconnected worker keeps its leases.
    parks: the request had `parking_types`, and the broker follows them.
    limits_types: the broker follows `SetCapacity.type_limits`.
    """

    lost: tuple[LeaseRef, ...]
    grace_ms: int
    parks: Annotated[bool, Since(6)] = False
    limits_types: Annotated[bool, Since(10)] = False


class Settled(NamedTuple):
    """The result of each attempt that a worker has reported.

    codes: one byte per item, in order: SETTLED_OK, SETTLED_LEASE_LOST or SETTLED_UNKNOWN_LIMIT.

    The last is a success, but the task has no limit with the name in `pause`, so PAUSE_ALL was applied.

    compensated_types: always empty. It keeps the position of the next field.
    parked_for_signals: the tasks that are parked now only because they have accepted a plain signal. A worker
    cannot predict that, since the signal may have arrived during the attempt.
    """

    codes: Annotated[bytes, Bounds(0, limits.BATCH_ITEMS_MAX)]
    compensated_types: Annotated[tuple[str, ...], Since(6)] = ()
    parked_for_signals: tuple[Uuid, ...] = ()


SETTLED_OK, SETTLED_LEASE_LOST, SETTLED_UNKNOWN_LIMIT = 0, 1, 2


class Delivery(NamedTuple):
    """A leased task. The fencing `token` increases with each lease; `attempt` starts at 1.

    is_prefetched: leased beyond the capacity. The worker starts it promptly or returns it; see `Prefetch`.
    saved_steps: how many steps and signals `LoadSteps` would return.
    failures: the errors and timeouts that count toward `max_retries` so far; -1 stands for `attempt` - 1.
    limits: the `Limit` bits of those that it was sent with. A debounce leaves no trace once the task
    starts, so that bit is set for any flow control.
    expires_in_ms: if not 0, a worker that has not started it by then returns it, and it expires.
    is_blocking: a limit admits no further task until this one or another ends, so waiting for more is futile.
    is_isolated: it may have killed a worker. The session gets no other task for a moment or, if this is its
    last attempt, until it ends.
    restarts: how often it was retried with `Retry.restart`, itself or through its chain or group.
    has_not_begun: whatever `saved_steps` and `restarts` suggest, `Register.parking_types` does not apply yet.
    spans_deploy: `Register.parks_on_deploys` applies to it in this session.
    may_be_handled: a calling task or a group with `return_exceptions` would receive its failure.
    """

    task_id: Uuid
    token: int
    task_type: str
    payload: bytes
    attempt: int
    timeout_ms: int
    queue: str
    priority: int
    created_ms: int
    max_retries: int
    metadata: dict[str, str] = {}  # noqa: RUF012  never mutated
    is_prefetched: bool = False
    saved_steps: int = 0
    failures: Annotated[IntOrUnset, Since(3)] = -1
    limits: int = 0
    expires_in_ms: int = 0
    is_blocking: bool = False
    is_isolated: bool = False
    restarts: Annotated[int, Since(4)] = 0
    has_not_begun: bool = False
    spans_deploy: Annotated[bool, Since(9)] = False
    may_be_handled: Annotated[bool, Since(10)] = False


class Claimed(NamedTuple):
    tasks: tuple[Delivery, ...]
